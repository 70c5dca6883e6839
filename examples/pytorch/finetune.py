# SPDX-License-Identifier: Apache-2.0
"""Fine-tunes a pretrained language model on any text with Hugging Face's Trainer and scape:

    torchrun --nproc_per_node=2 finetune.py book.txt
    torchrun --nproc_per_node=2 finetune.py book.txt --resume
    torchrun --nproc_per_node=2 finetune.py book.txt --ddp --out baseline   # DDP + AdamW instead

Needs the package's `trainer` extra, and peft for --lora.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import torch
import transformers
from scape.integrations.trainer import Trainer
from traffic import Traffic
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainingArguments

HELD_OUT = 16  # sequences for evaluation, at most


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "text",
        nargs="?",
        type=Path,
        default=Path(torch.nn.__file__).parent / "modules",
        help="a UTF-8 file, or a folder of them (default: torch.nn's sources)",
    )
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
    add("--dtype", choices=["float32", "bfloat16"], default="float32", help="of the weights")
    add("--lora", type=int, metavar="RANK", help="train LoRA adapters instead of all weights")
    add("--density", type=float, help="fraction of the gradient that scape sends; default: 0.1")
    add("--damping", type=int, help="in place of the recipe; 0 warms up for 3/4 of the run")
    add("--delay", type=int, choices=[0, 1], help="in place of the recipe; 1 sends a step late")
    add("--ddp", action="store_true", help="the baseline: DistributedDataParallel and AdamW")
    add("--steps", type=int, default=100)
    add("--lr", type=float, help="default: 5e-5, with LoRA 5e-4")
    add("--batch", type=int, default=1, help="sequences per rank and step")
    add("--context", type=int, default=128, help="tokens per sequence")
    add("--out", default="finetuned", help="folder for checkpoints and the final model")
    add("--save-every", type=int, default=50, metavar="STEPS")
    add(
        "--resume", action="store_true", help="continue from the newest checkpoint in --out, if any"
    )
    args = parser.parse_args()
    if args.ddp and (args.damping or args.delay):
        parser.error("--damping and --delay do not go with --ddp")
    return args


def read_sequences(
    path: Path, tokenizer: transformers.PreTrainedTokenizerBase, context: int
) -> list[dict[str, list[int]]]:
    """Cuts the text into sequences of `context` tokens. Skips files that are not UTF-8."""
    tokens: list[int] = []
    for file in sorted(filter(Path.is_file, path.rglob("*"))) if path.is_dir() else [path]:
        try:
            text = file.read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue
        tokens += [*tokenizer.encode(text, verbose=False), tokenizer.eos_token_id]
    if len(tokens) < 2 * context:
        raise SystemExit(f"{path} has {len(tokens)} tokens of UTF-8 text; {2 * context} are needed")
    chunks = [tokens[i : i + context] for i in range(0, len(tokens) - context + 1, context)]
    return [{"input_ids": chunk, "labels": chunk} for chunk in chunks]


def main() -> None:
    args = parse()
    transformers.set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    sequences = read_sequences(args.text, tokenizer, args.context)
    held_out = min(HELD_OUT, max(1, len(sequences) // 10))
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=args.dtype)
    if args.lora:
        from peft import LoraConfig, get_peft_model

        lora = LoraConfig(task_type="CAUSAL_LM", r=args.lora, target_modules="all-linear")
        model = get_peft_model(model, lora)

    setup = {
        "model": model,
        "train_dataset": sequences[:-held_out],
        "eval_dataset": sequences[-held_out:],
        "processing_class": tokenizer,
        "data_collator": transformers.default_data_collator,
        "args": TrainingArguments(
            args.out,
            max_steps=args.steps,
            learning_rate=args.lr or (5e-4 if args.lora else 5e-5),
            warmup_steps=args.steps // 10,
            adam_beta2=0.95,
            per_device_train_batch_size=args.batch,
            per_device_eval_batch_size=args.batch,
            logging_steps=max(1, args.steps // 10),
            save_steps=args.save_every,
            save_total_limit=2,
            use_cpu=not torch.accelerator.is_available(),
            ddp_find_unused_parameters=False,
            report_to="none",
        ),
    }
    if args.ddp:
        trainer = transformers.Trainer(**setup)
    else:
        # Without further options, Trainer has the recommended recipe.
        flags = {"density": args.density, "damping": args.damping, "delay": args.delay}
        options: Any = {name: value for name, value in flags.items() if value is not None}
        trainer = Trainer(**setup, scape=options)

    before = trainer.evaluate()["eval_loss"]
    with Traffic() as traffic:
        trainer.train(resume_from_checkpoint=args.resume)
    after = trainer.evaluate()["eval_loss"]
    trainer.save_model()
    if trainer.is_world_process_zero():
        print(f"held-out loss {before:.4f} -> {after:.4f}; the model is in {args.out}")
        print(f"rank 0 received {traffic.received / 1e6:.1f} MB, start-up and checkpoints included")
    trainer.accelerator.end_training()


if __name__ == "__main__":
    main()
