# SPDX-License-Identifier: Apache-2.0
"""A run's settings as flags of Megatron-LM."""

from __future__ import annotations

from .runs import Run

LLAMA = """
    --position-embedding-type rope --rotary-base 100000 --normalization RMSNorm --swiglu
    --disable-bias-linear --untie-embeddings-and-output-weights --group-query-attention
"""
UNFUSED = """
    --no-masked-softmax-fusion --no-persist-layer-norm --no-rope-fusion --no-bias-swiglu-fusion
"""
COMMON = """
    --bf16 --accumulate-allreduce-grads-in-fp32 --lr-decay-style cosine --clip-grad 1.0
    --split 949,50,1 --tensor-model-parallel-size 1 --pipeline-model-parallel-size 1
    --context-parallel-size 1 --no-create-attention-mask-in-dataloader --no-one-logger
"""
WORKAROUNDS = [
    "--no-gradient-accumulation-fusion",  # needs Apex
    "--no-ckpt-load-validate-sharding-integrity",  # or Adam cannot save with torch 2.16
]


def own_flags(run: Run, stop: int | None) -> list[str]:
    setup, model = run.setup, run.setup.model
    values = {
        "--num-layers": model.layers,
        "--hidden-size": model.width,
        "--ffn-hidden-size": model.ffn_width,
        "--num-attention-heads": model.heads,
        "--seq-length": model.length,
        "--max-position-embeddings": model.length,
        "--hidden-dropout": model.dropout,
        "--attention-dropout": model.dropout,
        "--global-batch-size": model.batch,
        "--micro-batch-size": model.micro_batch,
        "--train-iters": model.steps,
        "--lr": model.lr,
        "--min-lr": model.min_lr,
        "--lr-warmup-iters": model.lr_warmup_steps,
        "--adam-beta2": model.beta2,
        "--weight-decay": model.weight_decay,
        "--eval-interval": model.eval_interval,
        "--eval-iters": model.eval_batches,
        "--seed": setup.seed,
        "--transformer-impl": setup.transformer_impl,
        "--tokenizer-type": "NullTokenizer",  # training needs only the size of the vocabulary
        "--vocab-size": model.vocabulary,
        "--data-path": setup.data or f"<--{model.family}-data>",
        "--data-cache-path": run.folder / "indices",
        "--distributed-timeout-minutes": 60,  # the other ranks wait while one builds those
        "--log-interval": 1,
        "--save": run.checkpoints,
        "--load": run.checkpoints,
        "--save-interval": model.save_interval,
        "--save-retain-interval": model.save_interval * model.steps,  # only the newest is kept
    }
    if run.is_damped and not run.is_recommended:
        # A migration: 0.8.0 and earlier began such runs, and did not store these settings.
        values["--lr"] = f"{1.5 * model.lr:g}"
        values["--min-lr"] = f"{1.5 * model.min_lr:g}"
        values["--adam-beta1"] = 0.97
    if stop is not None:
        values["--exit-interval"] = stop
    flags = [str(word) for pair in values.items() for word in pair]
    if model.family == "llama":
        flags += [*LLAMA.split(), "--num-query-groups", str(model.kv_heads)]
    if setup.transformer_impl == "local":
        flags += UNFUSED.split()
    return [*flags, *COMMON.split(), *WORKAROUNDS]
