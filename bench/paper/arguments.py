# SPDX-License-Identifier: Apache-2.0
"""The command line, and the runs that it asks for."""

from __future__ import annotations

import argparse
import shlex
import sys
from dataclasses import replace
from pathlib import Path

from .errors import SettingsError
from .models import CORPORA, MODELS
from .runs import RECOMMENDED, SETTINGS, Run, Setup, Sparse, load_run
from .sizes import SCRATCH, SHARDED_STATE

TINY_CORPUS = "tiny_corpus"


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not positive")
    return int(text)


def fraction(text: str) -> float:
    if not 0 < float(text) <= 1:
        raise argparse.ArgumentTypeError(f"{text} is not above 0 and at most 1")
    return float(text)


def density(text: str) -> float | str | None:
    if text == RECOMMENDED or text.startswith(tuple(SHARDED_STATE)):
        return text
    return None if text == "dense" else fraction(text)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m bench.paper",
        description="Pre-trains the SCAPE paper's GPT-345M and Llama-500M under Megatron, and "
        "writes a report. The same command resumes. See docs/results/paper.md.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--out", type=Path, default=Path("build/paper"), help="default: %(default)s")
    add("--dry-run", action="store_true", help="only prints memory, disk space and commands")
    add("--report", action="store_true", help="only writes the report of the runs in --out")
    add("--tiny", action="store_true", help="a rehearsal of 6 steps that needs no data")
    add("--stop", type=positive, help="saves and ends each run after this step")

    add = parser.add_argument_group("runs").add_argument
    add("--models", nargs="+", choices=MODELS, default=list(MODELS))
    add("--gpt-data", metavar="PREFIX", help=f"of the .bin and .idx of {CORPORA['gpt']}")
    add("--llama-data", metavar="PREFIX", help=f"of the .bin and .idx of {CORPORA['llama']}")
    choices = (
        f"default: {RECOMMENDED} dense 0.1 0.01; {RECOMMENDED} is AdamW with that recipe, at the "
        "dense run's rate and betas; the name of a run's folder resumes it with its own settings"
    )
    densities = [RECOMMENDED, None, 0.1, 0.01]
    add("--densities", nargs="+", type=density, default=densities, help=choices)
    add("--steps", type=positive, help="default: 100000; both warm-ups keep their fraction")
    add("--seed", type=positive, default=1234)
    others = f"does not change the {RECOMMENDED} run; default:"
    add("--optimizer", choices=SHARDED_STATE, help=f"{others} adams")
    add("--wire", choices=SCRATCH, help=f"below density 1; {others} float4")
    add("--ramp-steps", type=positive, help="of the sparsity warm-up; default: a tenth of the run")
    add("--ramp-power", type=fraction, help="default: 1, which is geometric")

    add = parser.add_argument_group("cluster").add_argument
    add("--slurm", action="store_true", help="submits a job for each run")
    add("--sbatch", type=shlex.split, default=[], help='such as --sbatch="-A lab -t 48:00:00"')
    add("--nodes", type=positive, help="default with --slurm: 32, or 2 with --tiny")
    add("--gpus-per-node", type=positive, help="default: 8, 2 with --tiny, and 1 with --slurm")
    add("--micro-batch", type=positive, help="default: 8 for gpt, 16 for llama")
    implementations = "transformer_engine", "local"
    add("--transformer-impl", choices=implementations, default=implementations[0])
    add("--python", type=shlex.split, default=[sys.executable], help="the nodes' command for it")
    add("--megatron-flags", type=shlex.split, default=[], help="further ones, for all runs")
    return parser


def without_effect(args: argparse.Namespace, given: list[str]) -> list[str]:
    """Says which of the `given` options the others would leave without an effect."""
    densities = [value for value in args.densities if isinstance(value, float)]
    reasons = {}
    if not args.slurm:
        reasons["sbatch"] = "needs --slurm"
        if args.nodes != 1:
            reasons["nodes"] = "needs --slurm"
    if not densities:
        reasons["optimizer"] = "needs a number in --densities"
    if {*densities} <= {1}:
        for name in "wire", "ramp_steps", "ramp_power":
            reasons[name] = "needs a density below 1"
    for family in MODELS:
        if args.tiny or family not in args.models:
            reasons[f"{family}_data"] = f"needs {family} in --models, and no --tiny"
    if args.report:
        reasons = {name: "does not go with --report" for name in given}
        reasons.pop("report")
        reasons.pop("out", None)
    return [f"--{name.replace('_', '-')} {reasons[name]}" for name in given if name in reasons]


def parse(argv: list[str] | None) -> argparse.Namespace:
    parser = make_parser()
    args = parser.parse_args(argv)
    given = [name for name, value in vars(args).items() if value != parser.get_default(name)]
    if problems := without_effect(args, given):
        parser.error("; ".join(problems))
    if not args.python:
        parser.error("--python is empty")
    args.out = args.out.resolve()
    args.nodes = args.nodes or (1 if not args.slurm else 2 if args.tiny else 32)
    args.gpus_per_node = args.gpus_per_node or (1 if args.slurm else 2 if args.tiny else 8)
    return args


def make_setup(args: argparse.Namespace, family: str) -> Setup:
    model, data = MODELS[family], getattr(args, f"{family}_data")
    if args.tiny:
        model, data = model.tiny(args.nodes * args.gpus_per_node), args.out / TINY_CORPUS
    model = model.with_steps(args.steps or model.steps)
    return Setup(
        model=replace(model, micro_batch=args.micro_batch or model.micro_batch),
        data=str(Path(data).absolute()) if data else None,
        nodes=args.nodes,
        gpus_per_node=args.gpus_per_node,
        transformer_impl=args.transformer_impl,
        seed=args.seed,
        megatron_flags=args.megatron_flags,
    )


def named(args: argparse.Namespace, setup: Setup, name: str) -> Sparse:
    """A run that has begun keeps its settings. Only the recommended one can begin by its name."""
    folder = args.out / setup.model.name / name
    if (folder / SETTINGS).exists() and (stored := load_run(folder).sparse):
        return stored
    if name != RECOMMENDED:
        raise SettingsError(f"--densities has {name}, but {folder} holds no run")
    ramp_steps = setup.model.ramp_steps if args.tiny else 0  # so that a rehearsal has delayed steps
    steady = Sparse("adamw", 0.1, "float4", ramp_steps, 1.0, damping=8, delay=1)
    return replace(steady, recommended=True, recipe=RECOMMENDED)


def make_sparse(args: argparse.Namespace, setup: Setup, density: float | str) -> Sparse:
    if isinstance(density, str):
        return named(args, setup, density)
    optimizer, wire = args.optimizer or "adams", args.wire or "float4"
    if density == 1:  # the dense optimizer, exactly
        return Sparse(optimizer, density, "float32", ramp_steps=0, ramp_power=1.0)
    ramp_steps = args.ramp_steps or setup.model.ramp_steps
    return Sparse(optimizer, density, wire, ramp_steps, args.ramp_power or 1.0)


def make_runs(args: argparse.Namespace) -> list[Run]:
    setups = [make_setup(args, family) for family in dict.fromkeys(args.models)]
    return [
        Run(args.out, setup, None if value is None else make_sparse(args, setup, value))
        for setup in setups
        for value in dict.fromkeys(args.densities)
    ]
