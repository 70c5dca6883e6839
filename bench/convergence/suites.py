# SPDX-License-Identifier: Apache-2.0
"""Named sets of runs, and the selection of a part of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from .real_models import REAL_MODELS
from .settings import BEST_RATES, CURVE_STEPS, Run, parse_grid, parse_runs

BEST_BATCH = "batch=64 steps=1000"
LONG_RUN = "seed=1,2 batch=64 steps=4000"
STEEP_RAMP = "ramp=0.5 ramp_power=0.65"
WARM_UP = "ramp=0.75 ramp_power=0.5"  # for runs without damping
# These two are the recipes of scape/optim/recipe.hpp, spelled out so that a suite can vary each
# setting. The first takes dense AdamW's own rate and betas.
RECOMMENDED = "damping=8 delay=1 ramp=0 ramp_length=64"
# The settings for the slowest links take twice that rate.
RECOMMENDED_SLOW_LINK = f"{RECOMMENDED} damping=16 wire=ternary block_length=16 density=0.055"
# On a steady link, `adaptive` keeps one density. Only bench.time_to_loss has a link to follow.
ADAPTIVE_FORMAT = f"{RECOMMENDED} ramp_length=16 wire=ternary block_length=16"
ADAPTIVE = f"{ADAPTIVE_FORMAT} density=0.25 least_density=0.046875"
ADAPTIVE_MUON = f"{ADAPTIVE} density=0.75 muon=1"
DAMPED_TERNARY = "damping=8 delay=1 ramp=0 wire=ternary block_length=16"
DENSE_DAMPED = "damping=8 ramp=0 density=1 wire=float32"
SPARSE_GPT = f"workload=train_gpt density=0.01 {WARM_UP}"
SMALL_LLAMA = f"epochs=4 {BEST_BATCH}"
MEDIUM_LLAMA = "epochs=4 batch=64 size=2 steps=2000"  # the second of bench.ladder
LARGE_LLAMA = "epochs=4 batch=64 size=3 steps=3000"
DISTILGPT2 = "epochs=1 workload=finetune model=distilbert/distilgpt2 steps=200"
DELAY_PAIRS = "seed=1,2,3 delay=0,1"

# Each peer's best setting on two seeds, then its neighbours on one.
DILOCO = "method=diloco bits=4 interval=8 lr=4e-3 outer_lr=0.7 outer_momentum=0.3"
SPARSELOCO = "method=sparseloco interval=4 density=0.15 lr=8e-3 outer_lr=0.25"
MULOCO = "method=muloco bits=4 interval=8 lr=1.6e-2 outer_lr=1 outer_momentum=0.3"
POWERSGD_RANK_3 = "method=powersgd bits=16 matrix_rank=3 lr=4e-3"
POWERSGD_RANK_1 = "method=powersgd bits=16 matrix_rank=1 lr=2e-3"
PEER_SEARCH = (
    f"{DILOCO} seed=1,2",
    f"{DILOCO} lr=2e-3,8e-3",
    f"{DILOCO} outer_lr=0.5,1",
    f"{DILOCO} outer_momentum=0,0.6",
    f"{DILOCO} outer_lr=1 outer_momentum=0 seed=1,2",
    f"{DILOCO} outer_lr=1 outer_momentum=0 lr=2e-3,8e-3",
    f"{DILOCO} outer_lr=1.5 outer_momentum=0",
    f"{DILOCO} outer_lr=0.85 outer_momentum=0.15 seed=1,2",
    f"{SPARSELOCO} seed=1,2",
    f"{SPARSELOCO} lr=4e-3,1.6e-2",
    f"{SPARSELOCO} outer_lr=0.125,0.5",
    f"{SPARSELOCO} error_decay=0.8,1",
    f"{SPARSELOCO} lr=6e-3 outer_lr=0.35",
    f"{SPARSELOCO} lr=4e-3 outer_lr=0.5",
    f"{SPARSELOCO} interval=2 density=0.06",
    f"{SPARSELOCO} interval=8 density=0.4 lr=6e-3 outer_lr=0.5",
    f"{POWERSGD_RANK_3} seed=1,2",
    f"{POWERSGD_RANK_3} lr=2e-3,8e-3",
    f"{POWERSGD_RANK_1} seed=1,2",
    f"{POWERSGD_RANK_1} lr=1e-3,4e-3",
)

# At 0.3 % of the bytes: each method's best setting, then the others that were tried.
FEW_SPARSELOCO = "method=sparseloco interval=8 density=0.048 lr=6e-3 outer_lr=0.6"
FEW_SCAPE = "block_length=8 ramp=0.75 lr=2.5e-3"
TERNARY = "wire=ternary block_length=8 ramp=0.75 lr=3e-3"
BEST_TERNARY = f"{TERNARY} density=0.012 ramp_power=0.21"
FEWER_BYTES = (
    f"{FEW_SPARSELOCO} outer_lr=0.6,0.35 seed=1,2,3",
    f"{FEW_SPARSELOCO} outer_lr=0.47,0.85",
    f"{FEW_SPARSELOCO} lr=4e-3",
    f"{FEW_SPARSELOCO} lr=9e-3 outer_lr=0.35",
    f"{FEW_SPARSELOCO} interval=4 density=0.021 outer_lr=0.35",
    f"{FEW_SPARSELOCO} interval=16 density=0.115",
    f"{BEST_TERNARY} seed=1,2,3",
    f"{TERNARY} density=0.016 ramp_power=0.14",
    f"{TERNARY} density=0.017 ramp_power=0.14 lr=4e-3",
    f"{FEW_SCAPE} density=0.009 ramp_power=0.1 seed=1,2,3",
    f"{FEW_SCAPE} density=0.008 ramp_power=0.14",
    f"{FEW_SCAPE} density=0.005 ramp_power=0.2 lr=2.5e-3,4e-3",
    f"{FEW_SCAPE} density=0.005 ramp_power=0.2 lr=3e-3 rule=adams",
    # A second model, at two thirds of the rates.
    f"size=2 {FEW_SPARSELOCO} outer_lr=0.35 lr=4e-3",
    f"size=2 {TERNARY} density=0.017 ramp_power=0.14 lr=2e-3",
    f"size=2 {FEW_SCAPE} density=0.009 ramp_power=0.1 lr=1.6e-3",
)

# These runs compare the methods by loss and bytes.
PLOTTED = (
    f"{RECOMMENDED} lr=6e-3",
    "method=dense lr=6e-3",
    MULOCO,
    f"{WARM_UP} lr=6e-3 density=0.1,0.01",
    BEST_TERNARY,
    f"{TERNARY} density=0.005 ramp_power=0.11 lr=2.5e-3",
    DILOCO,
    SPARSELOCO,
    f"{FEW_SPARSELOCO} outer_lr=0.35",
    f"{SPARSELOCO} interval=15 density=0.03125 lr=4e-3 outer_lr=0.5",
    POWERSGD_RANK_3,
    POWERSGD_RANK_1,
)


@dataclass(frozen=True)
class Model:
    settings: str
    rate: float  # the best one of dense training on seed 1
    seeds: str = "2,3"  # those that are reported

    def changed(self, settings: str) -> Model:
        return replace(self, settings=f"{self.settings} {settings}")

    def line(self, settings: str, rate_factor: float = 1) -> str:
        return f"{self.settings} lr={rate_factor * self.rate:g} seed={self.seeds} {settings}"

    def rate_search(self, method: str) -> list[str]:
        return [self.line(f"method={method} seed=1", factor) for factor in (1, 0.5, 2)]


def against_dense(settings: str, *models: Model, rate_factor: float = 1) -> list[str]:
    """Each model runs with dense AdamW at its best rate, and then with `settings`."""
    pairs = ((model.line("method=dense"), model.line(settings, rate_factor)) for model in models)
    return [line for pair in pairs for line in pair]


def muon_and_adamw(model: Model, muon_rate: float) -> list[str]:
    """Both optimizers, dense and sparse, each at its best dense rate."""
    muon = replace(model, rate=muon_rate)
    sparse = [model.line(RECOMMENDED), muon.line(f"{RECOMMENDED} muon=1")]
    return [*model.rate_search("dense"), *muon.rate_search("muon"), *sparse]


def at_rate(factor: float, *models: Model) -> list[str]:
    """Dense AdamW and the recommended settings, both at `factor` times each model's best rate."""
    return against_dense(RECOMMENDED, *(replace(each, rate=factor * each.rate) for each in models))


SMALL = Model(SMALL_LLAMA, 6e-3)
MEDIUM = Model(MEDIUM_LLAMA, 3e-3)
LARGE = Model(LARGE_LLAMA, 1.5e-3, seeds="1")
GPT = Model("workload=train_gpt", 1.1e-2, seeds="2")
PRETRAINED = Model(DISTILGPT2, 4e-4, seeds="1")
SKEWED = replace(SMALL.changed("ranks=16 skew=1"), seeds="2")
WORKLOADS = {name: Model(f"workload={name}", rate) for name, rate in BEST_RATES.items()}
VARIANTS = ("beta2=0.999", "weights=bfloat16")
SHORT_SMALL = Model(f"{SMALL_LLAMA} steps=500", 6e-3, "1")
# The pairs hold a model at AdamW's best rate, and Muon's best rate.
MUON_MODELS = (
    (SHORT_SMALL, 2.4e-2),
    (Model(f"{MEDIUM_LLAMA} steps=500", 3e-3, "1"), 1.2e-2),
    (Model(f"{LARGE_LLAMA} steps=200", 1.5e-3, "1"), 1.2e-2),
    (Model("workload=new_pythia steps=400 batch=16 ranks=4", 4e-3, "1"), 8e-3),
    (Model("workload=new_gpt2 steps=400 ranks=4", 2e-3, "1"), 8e-3),
)
LINEAR = Model("workload=linear_regression", 1e-2)
RATE_FACTORS = (1, 1 / 5, 1 / 30)
# These are the defaults of Hugging Face's Trainer, which takes 8 sequences per rank.
TRAINER_SETTINGS = "ranks=2 beta2=0.999 weight_decay=0 warmup=0 schedule=linear"
TRAINER = Model(f"{DISTILGPT2} {TRAINER_SETTINGS}", 5e-5, seeds="1")
# The larger batch sees the same tokens in fewer steps.
LOW_RATE_MODELS = (MEDIUM, SKEWED, *map(SMALL.changed, ("batch=256 steps=250", "weights=bfloat16")))
SHORT_MODELS = (
    *(WORKLOADS[name] for name in ("mlp", "flow", "short_finetune", "lora", "experts")),
    SMALL,
)
SHORT_SEEDS = "5,6"  # No setting was chosen on these.
REAL = {name: Model(f"workload={name}", real.rate, "1") for name, real in REAL_MODELS.items()}

SUITES = {
    "real_models": [
        *(line for model in REAL.values() for factor in (1, 4) for line in at_rate(factor, model)),
        *at_rate(1, *map(REAL["pythia_14m"].changed, ("steps=1000", "weights=bfloat16"))),
    ],
    "short_runs": [
        line
        for steps in (60, 150, CURVE_STEPS)
        for model in SHORT_MODELS
        for factor in (1, 1 / 10)
        for line in at_rate(factor, replace(model.changed(f"steps={steps}"), seeds=SHORT_SEEDS))
    ],
    "long_warm_up": [
        line for factor in (1, 1 / 10) for line in at_rate(factor, SMALL.changed("warmup=0.5"))
    ],
    "damping": against_dense(
        RECOMMENDED, SMALL, *map(SMALL.changed, VARIANTS), SKEWED, MEDIUM, GPT
    ),
    "damping_workloads": against_dense(
        RECOMMENDED, *WORKLOADS.values(), *map(WORKLOADS["lora"].changed, VARIANTS)
    ),
    "damping_large": against_dense(RECOMMENDED, LARGE, PRETRAINED),
    "rates": [
        line
        for model in (SMALL, *WORKLOADS.values(), LINEAR)
        for factor in RATE_FACTORS
        for line in at_rate(factor, model)
    ],
    "low_rates": [
        *at_rate(1 / 5, *(replace(model, seeds="2") for model in LOW_RATE_MODELS)),
        *at_rate(1, TRAINER),
    ],
    "shares": [
        SMALL.line(f"{RECOMMENDED} {passes} {shares}")
        for passes in ("buckets=4 micro_batches=4", "")
        for shares in ("", "shares=13:1:1:1", "shares=0:5:5:6")
    ],
    "slow_links": against_dense(
        RECOMMENDED_SLOW_LINK, replace(MEDIUM, seeds="2"), LARGE, rate_factor=2
    ),
    "adaptive": [
        f"{workload} {ADAPTIVE_FORMAT} density={density} least_density={density}"
        for workload in ("batch=64 steps=700 buckets=1 lr=6e-3", "workload=pythia_14m")
        for density in (0.25, 0.046875)
    ],
    "dense_damped": against_dense(DENSE_DAMPED, SMALL, MEDIUM),
    "dense_rates": [
        line
        for model in (*WORKLOADS.values(), SMALL, GPT, MEDIUM, LARGE, PRETRAINED)
        for line in model.rate_search("dense")
    ],
    "muon": [
        *(line for model, rate in MUON_MODELS for line in muon_and_adamw(model, rate)),
        *(
            SHORT_SMALL.line(f"{RECOMMENDED} {ranks} {rule}")
            for ranks in ("ranks=16", "skew=1")
            for rule in ("", "muon=1 lr=2.4e-2")
        ),
    ],
    # At equal tokens. A third of the steps sends a third of the bytes that the table shows.
    "fewest_bytes": [
        f"{DAMPED_TERNARY} batch=192 steps=333 density=0.045 lr=9e-3 seed=2",
        f"{BEST_BATCH} {FEW_SPARSELOCO} interval=16 outer_lr=0.4,0.6,0.8 seed=2",
        f"{BEST_BATCH} {FEW_SPARSELOCO} density=0.021 outer_lr=0.5 seed=2",
        f"{FEW_SPARSELOCO} batch=192 steps=333 interval=4 density=0.033 lr=8e-3 seed=2",
    ],
    "muloco_search": [
        f"{BEST_BATCH} {MULOCO} {change}"
        for change in ("", "lr=8e-3,3.2e-2", "muon_scale=2", "outer_lr=0.7", "outer_momentum=0.55")
    ],
    "best_batch": [
        f"{BEST_BATCH} seed=1,2 lr=6e-3 method=dense",
        f"{BEST_BATCH} seed=1,2 lr=6e-3 ramp=0.5",
        f"{BEST_BATCH} seed=1,2 lr=6e-3 {STEEP_RAMP} density=0.1,0.02,0.01",
        f"{BEST_BATCH} seed=1,2 lr=6e-3 {STEEP_RAMP} density=0.01 flush=1",
        "method=dense batch=32 steps=2000 lr=4e-3,6e-3",
        "method=dense batch=128 steps=500 lr=4e-3,8e-3",
    ],
    "recipe": [
        f"{BEST_BATCH} lr=6e-3 density=0.1,0.01 {WARM_UP}",
        f"{BEST_BATCH} lr=6e-3 ramp=0.5",
        f"{BEST_BATCH} lr=6e-3 density=0.01 {STEEP_RAMP}",
        f"workload=train_gpt density=0.1,0.01 {WARM_UP}",
        f"{SPARSE_GPT} lr=7e-3,1.5e-2",
        f"{SPARSE_GPT} ramp=1 ramp_power=0.35",
        f"{SPARSE_GPT} wire=ternary ramp_power=0.65",
        f"{SPARSE_GPT} rule=adams lr=3e-3",
        f"{SPARSE_GPT} steps=4000",
        "workload=train_gpt method=dense steps=2000,4000",
    ],
    "regression": ["workload=regression seed=1,2 ranks=4,16 skew=0,1"],
    "blocks": [
        "block_length=16 rule=adamw,adams",
        "workload=train_gpt block_length=8,16 rule=adamw,adams",
    ],
    "buckets": [
        "seed=1,2,3 batch=64 steps=1000 lr=6e-3",
        "seed=1,2,3 batch=64 steps=1000 lr=6e-3 buckets=4 residual=bfloat16 micro_batches=1,16",
        "seed=1,2,3 ranks=16 skew=1",
        "seed=1,2,3 ranks=16 skew=1 buckets=4 residual=bfloat16",
        "seed=1,2,3 workload=train_gpt",
        "seed=1,2,3 workload=train_gpt buckets=4 residual=bfloat16",
    ],
    "delay": [
        f"{BEST_BATCH} lr=6e-3 ramp=0.5 {DELAY_PAIRS}",
        f"{BEST_BATCH} lr=6e-3 ramp=0.5 ranks=16 skew=1 {DELAY_PAIRS}",
        f"workload=train_gpt {DELAY_PAIRS}",
        f"{LONG_RUN} density=0.01 {STEEP_RAMP} lr=6e-3 {DELAY_PAIRS}",
    ],
    "lost_ranks": [f"{BEST_BATCH} lr=6e-3 ramp=0.5 ranks=8 kill_every=0,100 {DELAY_PAIRS}"],
    "peers": [f"{BEST_BATCH} seed=1,2 {line}" for line in PLOTTED],
    "peer_search": [f"{BEST_BATCH} {line}" for line in PEER_SEARCH],
    "fewer_bytes": [f"{BEST_BATCH} {line}" for line in FEWER_BYTES],
    "smoke": [
        "steps=10 ranks=16 skew=1",
        f"steps=10 {RECOMMENDED}",
        "steps=10 method=accumulate,diloco,muloco,sparseloco interval=4",
        "steps=10 method=muon,powersgd",
        "workload=train_gpt steps=10",
        "workload=regression steps=100",
    ],
}
SUITES["all"] = [line for name, lines in SUITES.items() if name != "smoke" for line in lines]


def with_baselines(runs: Sequence[Run]) -> list[Run]:
    """Puts each run's dense baselines before it, without duplicates."""
    return list(dict.fromkeys(each for run in runs for each in (*run.baselines(), run)))


def select(requests: Sequence[str], overrides: str = "", only: str = "") -> list[Run]:
    """Expands suite names and settings. A filter that names method=dense can pick baselines."""
    runs = []
    for request in requests:
        if request not in SUITES and "=" not in request:
            raise ValueError(f"unknown suite '{request}'; the suites are {', '.join(SUITES)}")
        for line in SUITES.get(request, [request]):
            runs += parse_runs(f"{line} {overrides}")
    wanted = parse_grid(only)
    if "dense" in wanted.get("method", []):
        runs = with_baselines(runs)
    for key, values in wanted.items():
        runs = [run for run in runs if run.uses(key) and getattr(run, key) in values]
    if not runs:
        raise ValueError(f"no run matches '{only}'")
    return list(dict.fromkeys(runs))
