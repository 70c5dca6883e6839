# SPDX-License-Identifier: Apache-2.0
"""Fine-tunes a pretrained model under Trainer, with DDP and then with scape's defaults:

    torchrun --standalone --nproc_per_node=2 -m bench.finetune

Each method's losses are stored under --out as soon as it finishes, so `--train scape` reuses DDP's.
The text is Python's library reference. docs/results/convergence.md has the results.
"""

from __future__ import annotations

import argparse
import json
import os
import random
from pathlib import Path
from typing import Any

import scape
import torch
import torch.distributed as dist
import transformers
from scape.integrations.trainer import Trainer

from .convergence.corpus import Corpus
from .convergence.plot import save

CONTEXT, BATCH, HELD_OUT, EVALUATE_EVERY = 64, 4, 64, 20
TRAINERS = {"dense": transformers.Trainer, "scape": Trainer}
Examples = list[dict[str, list[int]]]
Log = dict[str, list[tuple[int, float]]]  # Each of Trainer's keys has its steps and values.
KEYS = "loss", "eval_loss"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
    add("--lr", type=float, default=1e-4)
    add("--steps", type=int, default=200)
    add("--seed", type=int, default=1)
    add("--out", type=Path, default=Path("build/finetune"))
    add(
        "--train",
        nargs="*",
        choices=TRAINERS,
        default=list(TRAINERS),
        help="the methods to train; the report takes the others from --out",
    )
    args = parser.parse_args()
    if args.train and int(os.environ.get("WORLD_SIZE", "1")) < 2:
        parser.error("start it with torchrun, on at least two ranks")
    return args


def read_examples(model: str) -> tuple[Examples, Examples]:
    """Returns the training and the validation examples, which come from different pages."""
    tokenizer, pages = transformers.AutoTokenizer.from_pretrained(model), Corpus().pages

    def cut(texts: list[str]) -> Examples:
        tokens = [token for page in tokenizer(texts, verbose=False)["input_ids"] for token in page]
        rows = (tokens[i : i + CONTEXT] for i in range(0, len(tokens) - CONTEXT, CONTEXT))
        return [{"input_ids": row, "labels": row} for row in rows]

    training = cut([page for i, page in enumerate(pages) if i % 10])
    return training, random.Random(0).sample(cut(pages[::10]), HELD_OUT)


def train(method: str, args: argparse.Namespace, data: tuple[Examples, Examples]) -> Log:
    """Leaves AdamW's settings, the schedule and the clipping at Trainer's defaults."""
    settings = transformers.TrainingArguments(
        str(args.out),
        max_steps=args.steps,
        learning_rate=args.lr,
        seed=args.seed,
        per_device_train_batch_size=BATCH,
        eval_strategy="steps",
        eval_steps=EVALUATE_EVERY,
        eval_on_start=True,
        prediction_loss_only=True,
        logging_steps=EVALUATE_EVERY // 2,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        use_cpu=not torch.accelerator.is_available(),
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    trainer = TRAINERS[method](model, settings, train_dataset=data[0], eval_dataset=data[1])
    trainer.train()
    log = trainer.state.log_history
    return {key: [(row["step"], row[key]) for row in log if key in row] for key in KEYS}


def curves_of(runs: dict[str, Any], key: str) -> scape.Curves:
    dense, sparse = (dict(runs[method]["curves"][key]) for method in TRAINERS)
    return scape.Curves([*dense], [[*dense.values()]], [[*sparse.values()]])


def settings_of(args: argparse.Namespace) -> dict[str, str | float]:
    """Returns what two runs must share to be compared."""
    chosen = {name: getattr(args, name) for name in ("model", "lr", "steps", "seed")}
    return {**chosen, "context": CONTEXT, "batch": BATCH, "held_out": HELD_OUT}


def train_and_store(args: argparse.Namespace) -> None:
    data = read_examples(args.model)
    for method in args.train:
        curves = train(method, args, data)
        if dist.get_rank() == 0:
            run = {"settings": settings_of(args), "ranks": dist.get_world_size(), "curves": curves}
            args.out.mkdir(parents=True, exist_ok=True)
            (args.out / f"{method}.json").write_text(json.dumps(run))
    dist.destroy_process_group()


def report(args: argparse.Namespace) -> None:
    paths = {method: args.out / f"{method}.json" for method in TRAINERS}
    runs = {method: json.loads(path.read_text()) for method, path in paths.items() if path.exists()}
    for method, path in paths.items():
        if method not in runs or runs[method]["settings"] != settings_of(args):
            print(f"No report yet: {path} holds no run with these settings. Use --train {method}.")
            return
    if runs["dense"]["ranks"] != runs["scape"]["ranks"]:
        raise SystemExit(f"The runs in {args.out} differ in their number of ranks.")
    training, validation = (curves_of(runs, key) for key in KEYS)
    comparison = scape.Comparison(training, validation)
    print(comparison)
    save(comparison.plot(), args.out / "finetune.svg")


def main() -> None:
    args = parse()
    if args.train:
        train_and_store(args)
    if os.environ.get("RANK", "0") == "0":
        report(args)


if __name__ == "__main__":
    main()
