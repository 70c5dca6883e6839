# SPDX-License-Identifier: Apache-2.0
"""Counts the steps to one loss under the delays of an asynchronous pipeline (arXiv 2602.03515).

    python -m bench.rotation paper --data /data/owt_text_document    # 95 M parameters, for a GPU
    python -m bench.rotation small                                   # 1.1 M, with tuned rates
    python -m bench.rotation tiny                                    # a smoke run

The same command continues an interrupted experiment. See docs/examples/rotation.md.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from pathlib import Path

from ..convergence.command import positive, run_command
from ..convergence.corpus import Corpus
from ..convergence.files import ROOT
from .curves import tuned
from .settings import EXPERIMENTS, METHODS, Run


def positive_number(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise ValueError(text)
    return float(text)


def parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench.rotation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, source = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    add("experiment", choices=EXPERIMENTS, help="sets the model, and the defaults of the options")
    source("--data", help="a dataset of Megatron's, without .bin or .idx [bench's corpus]")
    source("--corpus", type=Path, help="a folder with four subfolders of text")
    add("--methods", nargs="+", choices=METHODS, help="damped is scape's AdamW at density 1")
    add("--stages", nargs="+", type=positive)
    add("--steps", type=positive, help="the length of the schedule")
    add("--batch", type=positive, help="sequences per step")
    add("--target", type=positive_number, help="a loss at which runs end; rates are then searched")
    add("--lr", type=positive_number, help="one rate for all runs, without a search")
    add("--seed", type=int, default=1)
    add("--device", help="[cuda if there is one, otherwise cpu]")
    add("--out", type=Path, default=ROOT / "build/rotation", help="[build/rotation]")
    args = parser.parse_args(argv)
    layers = EXPERIMENTS[args.experiment].size.layers
    if max(args.stages or [1]) > layers:
        parser.error(f"the model's {layers} layers make at most as many stages")
    return args


def main(argv: list[str] | None = None) -> int:
    args = parse(argv)
    # These are imported late, so that --help is quick and a missing package gets its advice.
    import torch

    from ..convergence.training import tune_process
    from . import report
    from .text import from_corpus, from_dataset
    from .training import Trainer

    experiment = EXPERIMENTS[args.experiment]
    size, target = experiment.size, args.target or experiment.target
    size = replace(size, steps=args.steps or size.steps, batch=args.batch or size.batch)
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    device = torch.device(args.device or accelerator or "cpu")
    if device.type == "cpu":
        tune_process()
    torch.backends.cuda.matmul.allow_tf32 = True
    text = from_dataset(args.data) if args.data else from_corpus(Corpus(args.corpus), args.out)
    text.expect_enough(size)

    trainer, curves = Trainer(text, device, args.out / args.experiment), {}
    for method in args.methods or experiment.methods:
        lr = args.lr or experiment.lr
        for stages in sorted(args.stages or experiment.stages):
            run = Run(size, method, stages, lr, args.seed)
            if target and not args.lr:
                run = tuned(run, target, trainer.curve)
                lr = run.lr / 2  # where the search for the next, deeper pipeline begins
            curves[run] = trainer.curve(run, target or -math.inf)
    target = target or max(min(curve.values()) for curve in curves.values())
    table = report.table(curves, target)
    (trainer.folder / "table.md").write_text(table)
    report.plot(curves, target, trainer.folder / "loss.svg")
    print(f"{table}\nThe plot is {trainer.folder / 'loss.svg'}")
    return 0


if __name__ == "__main__":
    run_command("bench.rotation", main, also_needs="./examples/pytorch")
