# SPDX-License-Identifier: Apache-2.0
"""Pre-trains a Llama from random weights on one GPU: with dense AdamW at two learning rates, and
then with scape at the better one, on four ranks. All runs of a seed see the same batches.

The curves go to pretrain.jsonl, and runs that have finished there are not repeated.
`python -m bench.gpu.pretrain_report` makes a table and a plot of them.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from . import corpus
from .launch import run_ranks
from .llama_sizes import SIZES
from .pretrain_report import markdown
from .pretrain_runs import (
    ABLATIONS,
    CASES,
    DENSE,
    DENSE_MUON,
    MUON,
    RANKS,
    RESULTS,
    SCAPE,
    Job,
    Run,
    options_of,
    read_curves,
)


def parse_job() -> Job:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.pretrain", description=__doc__)
    parser.add_argument(
        "methods",
        nargs="*",
        default=[DENSE, SCAPE],
        help=f"{DENSE} and {SCAPE} (the default), {DENSE_MUON} and {MUON}, or changes to scape, "
        "which commas combine: "
        f"{', '.join(ABLATIONS)}, or an option such as damping=16",
    )
    parser.add_argument("--out", type=Path, required=True, help="the results folder")
    parser.add_argument("--case", choices=("123m", "wide"), default="123m")
    parser.add_argument("--tiny", action="store_true", help="rehearse, without torch.compile")
    parser.add_argument("--lr", type=float, nargs="+", help="the rates of all these runs")
    parser.add_argument("--steps", type=int, help="in place of the case's")
    parser.add_argument("--seed", type=int, default=0, help="of the weights and the batches")
    parser.add_argument("--eager", action="store_true", help="do not use torch.compile")
    parser.add_argument("--cache", type=Path, default=corpus.CACHE, help="the tokens' folder")
    args = parser.parse_args()
    case = "tiny" if args.tiny else args.case
    steps = CASES[case].steps if args.steps is None else args.steps
    if steps < 1 or args.seed < 0 or not all(lr > 0 for lr in args.lr or ()):
        parser.error("--steps and --lr must be positive, and --seed must not be negative")
    runs: list[Run] = []
    for method in args.methods:
        try:
            options_of(method)
        except ValueError as error:
            parser.error(str(error))
        rates = args.lr or (CASES[case].rates if method in (DENSE, DENSE_MUON) else [0.0])
        runs += (Run(case, steps, args.seed, method, lr) for lr in rates)
    return Job([*dict.fromkeys(runs)], args.out, args.cache, not (args.tiny or args.eager))


def main() -> None:
    job = parse_job()
    if runs := job.remaining():
        ranks = 1 if all(run.is_dense for run in runs) else RANKS
        vocabulary = SIZES[runs[0].case].vocabulary
        # If the text is not cached yet, it is tokenized while the first rank compiles.
        run_ranks("pretrain_rank", job, ranks, lambda: corpus.tokens_file(job.cache, vocabulary))
    print(markdown(read_curves(job.out / RESULTS)), end="")


if __name__ == "__main__":
    main()
