# SPDX-License-Identifier: Apache-2.0
"""The settings of a training run, their defaults, and the key=value notation."""

from __future__ import annotations

import itertools
import math
from dataclasses import asdict, dataclass, replace
from statistics import median
from typing import Any

from .real_models import REAL_MODELS

SOURCES = 4  # kinds of data; with skew, a rank sees only one
CURVE_STEPS = 400  # A run of this length keeps the training loss of each step, for a plot.
EVALUATIONS = 5  # A run of a real model keeps this many validation losses.
PYTHIA = "EleutherAI/pythia-14m"

TWO_RANKS = {"ranks": 2, "weight_decay": 0.01}
WORKLOAD_DEFAULTS: dict[str, dict[str, Any]] = {
    "llama": {},
    "train_gpt": {},
    "finetune": {"steps": 150, "model": PYTHIA},
    "regression": {"batch": 64},
    "linear_regression": {**TWO_RANKS, "steps": 400, "batch": 64},
    "mlp": {**TWO_RANKS, "steps": 600, "batch": 128},
    "wide": {**TWO_RANKS, "steps": 400, "batch": 128},
    "resnet": {**TWO_RANKS, "steps": 800, "batch": 64},
    "flow": {**TWO_RANKS, "steps": 1000, "batch": 256},
    "experts": {**TWO_RANKS, "steps": 600, "batch": 32},
    "short_finetune": {**TWO_RANKS, "steps": 250},
    "lora": {**TWO_RANKS, "steps": 250},
    "recommender": {**TWO_RANKS, "steps": 2000, "batch": 512},
    **{name: model.defaults for name, model in REAL_MODELS.items()},
}
WITH_SOURCES = ("llama", "finetune", "regression")
SMALL_LANGUAGE = ("experts", "short_finetune", "lora")
# Each rank of train_gpt draws its own data. BatchNorm and load balancing couple a rank's examples.
DEPEND_ON_RANKS = ("train_gpt", "resnet", "experts")
LLAMAS = {1: (2, 64, 176), 2: (4, 128, 352), 3: (5, 256, 704)}  # layers, width, the MLP's width
BUCKET_SETTINGS = ("residual", "micro_batches")  # of scape with buckets
SCHEDULE = (
    *("ramp", "ramp_length", "ramp_power", "flush"),
    *("delay", "delay_start", "kill_every", "damping"),
)
DILOCO_SETTINGS = ("interval", "outer_lr", "outer_momentum", "bits", "overlap")
METHOD_SETTINGS = {
    "dense": (),
    "muon": ("muon_scale",),
    "scape": (
        "density",
        "least_density",
        "wire",
        "lag",
        "block_length",
        "buckets",
        "shares",
        "muon",
        *SCHEDULE,
        *BUCKET_SETTINGS,
    ),
    "accumulate": ("interval",),
    "powersgd": ("matrix_rank", "dense_start", "bits"),
    "diloco": DILOCO_SETTINGS,
    "muloco": (*DILOCO_SETTINGS, "error_decay", "muon_scale"),
    "sparseloco": ("interval", "density", "outer_lr", "error_decay"),
}
PEER_BITS = {"powersgd": (32, 16), "diloco": (32, 4), "muloco": (32, 4)}
METHOD_SPECIFIC = {key for keys in METHOD_SETTINGS.values() for key in keys}
WORKLOAD_SPECIFIC = {"model": ("finetune",), "size": ("llama",), "epochs": ("llama", "finetune")}
CHOICES = {
    "workload": tuple(WORKLOAD_DEFAULTS),
    "method": tuple(METHOD_SETTINGS),
    "rule": ("adamw", "adams"),
    "schedule": ("cosine", "linear"),
    "wire": ("float32", "bfloat16", "float8", "float4", "ternary"),
    "block_length": ("1", "8", "16"),
    "residual": ("float32", "bfloat16"),
    "weights": ("float32", "bfloat16"),
}
RANGES = {
    "size": (min(LLAMAS), max(LLAMAS)),
    "epochs": (0, 1e3),
    "buckets": (0, 1e5),
    "micro_batches": (1, 1e5),
    "overlap": (0, 1e8),
    "delay": (0, 1),
    "delay_start": (-1, 1e8),
    "kill_every": (0, 1e8),
    "damping": (0, 32),
    "error_decay": (0, 1),
    "muon_scale": (0, 1e3),
    "ramp_length": (0, 1e8),
    "ramp_power": (0.01, 100),
    **dict.fromkeys(("ranks", "steps", "batch", "interval", "matrix_rank"), (1, 1e8)),
    **dict.fromkeys(("skew", "flush", "muon", "warmup", "density", "ramp", "dense_start"), (0, 1)),
    "least_density": (0, 1),
    **dict.fromkeys(("beta1", "beta2", "outer_momentum"), (0, 0.9999999)),
    **dict.fromkeys(("seed", "lr", "weight_decay", "clip", "lag", "outer_lr"), (0, 1e9)),
}
RATES = {
    "llama": {"adamw": (3e-3, 6e-3, 1.2e-2), "adams": (7.5e-4, 1.5e-3, 3e-3)},
    "train_gpt": {"adamw": (8e-3, 1.1e-2, 1.5e-2), "adams": (1e-3, 2e-3, 4e-3)},
    "finetune": {"adamw": (5e-5, 1e-4, 2e-4), "adams": (2.5e-5, 5e-5, 1e-4)},
    "regression": {"adamw": (5e-3, 1e-2, 2e-2), "adams": (2.5e-3, 5e-3, 1e-2)},
    "linear_regression": dict.fromkeys(("adamw", "adams"), (5e-3, 1e-2, 2e-2)),
}
# Dense AdamW ends higher on seed 1 at half and at twice these rates. AdamS has not been tuned.
BEST_RATES = {
    "mlp": 1e-2,
    "wide": 7.5e-4,
    "resnet": 1.6e-2,
    "flow": 8e-3,
    "experts": 6e-3,
    "short_finetune": 2e-4,
    "lora": 2.8e-3,
    "recommender": 2e-2,
}
LARGE_BATCH_LLAMA_RATES = {"adamw": (4e-3, 8e-3, 1.6e-2), "adams": (1.5e-3, 3e-3, 6e-3)}
LARGE_BETA2_LLAMA_RATES = (1.5e-3, 3e-3, 6e-3)


@dataclass(frozen=True, order=True)
class Run:
    """docs/results/running.md describes the fields. make_run() fills in a workload's defaults."""

    workload: str = "llama"
    model: str = ""
    size: int = 1
    epochs: int = 0
    weights: str = "float32"
    rule: str = "adamw"
    steps: int = 2000
    batch: int = 16
    warmup: float = 0.08
    schedule: str = "cosine"
    beta1: float = 0.9
    beta2: float = 0.95
    weight_decay: float = 0.1
    clip: float = 1.0
    method: str = "scape"
    density: float = 0.1
    least_density: float = 0.0
    wire: str = "float4"
    lag: int = 1
    ramp: float = 0.25
    ramp_length: int = 0
    ramp_power: float = 1.0
    flush: int = 0
    delay: int = 0
    delay_start: int = -1
    kill_every: int = 0
    damping: int = 0
    muon: int = 0
    block_length: int = 1
    buckets: int = 0
    residual: str = "float32"
    micro_batches: int = 1
    shares: str = ""
    interval: int = 25
    overlap: int = 0
    matrix_rank: int = 2
    dense_start: float = 0.01
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    error_decay: float = 0.95
    muon_scale: float = 1.0
    bits: int = 32
    ranks: int = 4
    skew: int = 0
    lr: float = 0.0
    seed: int = 1

    @property
    def ramp_steps(self) -> int:
        return max(int(self.ramp * self.steps), self.ramp_length)

    @property
    def evaluation_steps(self) -> list[int]:
        """The numbers of steps after which the run adds a point to its validation curve."""
        points = range(1, EVALUATIONS + 1) if self.workload in REAL_MODELS else ()
        return sorted({math.ceil(self.steps * point / EVALUATIONS) for point in points})

    @property
    def rank_shares(self) -> list[int]:
        """Each rank's share of the batch, from a text such as 13:1:1:1. Empty means equal ones."""
        return [int(share) for share in self.shares.split(":") if self.shares]

    @property
    def needs_only_mean_gradient(self) -> bool:
        """Whether the result is independent of how the batch is divided among ranks."""
        averages = self.method in ("dense", "muon", "accumulate", "powersgd")
        return averages and self.workload not in DEPEND_ON_RANKS

    @property
    def target(self) -> str:
        """The C++ program that the run needs, or an empty string."""
        if self.workload == "train_gpt":
            return "train_gpt"
        if self.method != "scape":
            return ""
        return "ranks_bfloat16" if self.weights == "bfloat16" else "ranks"

    @property
    def resumes(self) -> bool:
        """Whether an interrupted run goes on from its last snapshot. The others start over."""
        saves = self.method in ("dense", "muon", "scape") and not self.kill_every and not self.delay
        # A snapshot lacks the ranks' own momenta, and BatchNorm's running statistics.
        return saves and not self.muon and self.workload not in ("train_gpt", "resnet")

    def uses(self, key: str) -> bool:
        if key in WORKLOAD_SPECIFIC:
            return self.workload in WORKLOAD_SPECIFIC[key]
        return key not in METHOD_SPECIFIC or key in METHOD_SETTINGS[self.method]

    def canonical(self) -> Run:
        """The one run that stands for all runs with this result."""
        ranks = WORKLOAD_DEFAULTS[self.workload].get("ranks", Run.ranks)
        return replace(self, ranks=ranks, skew=0) if self.needs_only_mean_gradient else self

    def rates(self) -> tuple[float, ...]:
        """The learning rates of the dense baselines. The middle one is the default."""
        if self.workload in REAL_MODELS:
            return (self.lr,)
        if best := BEST_RATES.get(self.workload):
            return best / 2, best, 2 * best
        if self.workload == "llama" and self.batch >= 64:
            return LARGE_BATCH_LLAMA_RATES[self.rule]
        if (self.workload, self.rule) == ("llama", "adamw") and self.beta2 >= 0.99:
            return LARGE_BETA2_LLAMA_RATES
        return RATES[self.workload][self.rule]

    def baselines(self) -> list[Run]:
        unused = {key: getattr(Run, key) for key in METHOD_SPECIFIC}
        if self.damping:
            unused["beta1"] = Run.beta1  # damping bears a higher one than dense AdamW
        return [replace(self, method="dense", lr=lr, **unused).canonical() for lr in self.rates()]

    def lr_at(self, step: int) -> float:
        """Linear warm-up, then a cosine to a tenth of the peak, or a straight line to 0."""
        warmup = self.warmup * self.steps
        if step < warmup:
            return self.lr * min(1, (step + 1) / warmup)
        if self.schedule == "linear":
            return self.lr * (self.steps - step) / (self.steps - warmup)
        return self.lr * (0.55 + 0.45 * math.cos(math.pi * (step - warmup) / (self.steps - warmup)))

    def words(self) -> dict[str, str]:
        """key=value for the main settings and for all that differ from their default."""
        main = {"workload", "rule", "steps", "method", "lr", "seed", "model"}
        main |= {"density", "interval", "matrix_rank", "outer_lr"}
        if not self.needs_only_mean_gradient:
            main.add("ranks")
        defaults = asdict(Run(**WORKLOAD_DEFAULTS[self.workload]))
        return {
            key: f"{key}={value}"
            for key, value in asdict(self).items()
            if self.uses(key) and (key in main or value != defaults[key])
        }

    def __str__(self) -> str:
        return " ".join(self.words().values())


def expect_valid_shares(run: Run) -> None:
    words = run.shares.split(":")
    if len(words) != run.ranks or not all(map(str.isdecimal, words)):
        raise ValueError(f"shares={run.shares}: expected {run.ranks} whole numbers, as in 3:1")
    if not any(run.rank_shares) or run.batch % sum(run.rank_shares):
        raise ValueError(f"shares={run.shares}: their sum does not divide batch={run.batch}")
    if run.micro_batches > 1 and sum(run.rank_shares) != run.ranks * run.micro_batches:
        raise ValueError(f"shares={run.shares}: their sum is not ranks times micro_batches")
    if run.workload == "train_gpt":
        raise ValueError("train_gpt has no shares")


def make_run(**given: Any) -> Run:
    """Raises ValueError for settings that contradict each other or would have no effect."""
    run = Run(**{**WORKLOAD_DEFAULTS[given.get("workload", Run.workload)], **given})
    for key in given:
        if not run.uses(key):
            raise ValueError(f"{key} does not apply to {run.method} on {run.workload}")
    if run.workload == "train_gpt" and (run.skew or run.method not in ("dense", "scape")):
        raise ValueError("train_gpt supports only the methods dense and scape, without skew")
    if run.workload == "train_gpt" and run.flush:
        raise ValueError("train_gpt does not flush")
    if run.workload == "train_gpt" and run.schedule != "cosine":
        raise ValueError("train_gpt has only the cosine schedule")
    if run.skew and run.workload not in WITH_SOURCES:
        raise ValueError(f"skew needs several data sources, and {run.workload} has one")
    if run.muon and (run.micro_batches > 1 or run.shares or run.kill_every or run.flush):
        raise ValueError("muon=1 has no micro-batches, shares, lost ranks or flush")
    if (run.method == "muon" or run.muon) and run.workload not in ("llama", *REAL_MODELS):
        raise ValueError("muon supports only the workload llama and the real models")
    if run.weights == "bfloat16" and (run.workload == "train_gpt" or run.rule != "adamw"):
        raise ValueError("weights=bfloat16 needs rule=adamw, and another workload than train_gpt")
    if run.uses("bits") and run.bits not in (bits := PEER_BITS[run.method]):
        raise ValueError(f"bits={run.bits}: {run.method} sends {bits[0]} or {bits[1]} bits")
    if run.method == "sparseloco" and run.density == 0:
        raise ValueError(f"{run.method} needs a density above 0")
    if run.overlap > run.interval:
        raise ValueError(f"overlap={run.overlap} is longer than interval={run.interval}")
    if run.batch % run.ranks:
        raise ValueError(f"batch={run.batch} is not a multiple of ranks={run.ranks}")
    for key in BUCKET_SETTINGS:
        if not run.buckets and getattr(run, key) != getattr(Run, key):
            raise ValueError(f"{key}={getattr(run, key)} needs buckets")
    if run.delay_start != Run.delay_start and not run.delay:
        raise ValueError(f"delay_start={run.delay_start} needs delay=1")
    if run.kill_every and (run.workload == "train_gpt" or run.ranks < 2):
        raise ValueError("kill_every needs at least 2 ranks, and another workload than train_gpt")
    if run.kill_every >= run.steps:
        raise ValueError(f"kill_every={run.kill_every} kills no rank in steps={run.steps}")
    if (rows := run.batch // run.ranks) % run.micro_batches:
        raise ValueError(f"micro_batches={run.micro_batches} does not divide a rank's {rows} rows")
    if run.shares:
        expect_valid_shares(run)
    if run.workload in WITH_SOURCES and run.batch % SOURCES:
        raise ValueError(f"batch={run.batch} is not a multiple of the {SOURCES} data sources")
    if run.skew and run.ranks % SOURCES:
        raise ValueError(f"skew needs a multiple of {SOURCES} ranks")
    return replace(run, lr=given.get("lr", median(run.rates()))).canonical()


def parse_value(key: str, text: str) -> Any:
    kind = type(getattr(Run, key))
    try:
        value = kind(text)
    except ValueError:
        raise ValueError(f"{key}={text}: expected a value of type {kind.__name__}") from None
    if key in CHOICES and text not in CHOICES[key]:
        raise ValueError(f"{key}={text}: expected one of {', '.join(CHOICES[key])}")
    if key in RANGES and not RANGES[key][0] <= value <= RANGES[key][1]:
        raise ValueError(f"{key}={text}: expected {RANGES[key][0]} to {RANGES[key][1]}")
    return value


def parse_grid(text: str) -> dict[str, list[Any]]:
    """Parses "ranks=4,16 skew=1". If a key is repeated, the last one counts."""
    grid = {}
    for word in text.split():
        key, _, values = word.partition("=")
        if key not in asdict(Run()) or not values:
            raise ValueError(f"{word}: expected KEY=VALUE; the keys are {', '.join(asdict(Run()))}")
        grid[key] = [parse_value(key, value) for value in values.split(",")]
    return grid


def parse_runs(text: str) -> list[Run]:
    """One run for each combination of the values in `text`."""
    grid = parse_grid(text)
    return [make_run(**dict(zip(grid, values))) for values in itertools.product(*grid.values())]
