# SPDX-License-Identifier: Apache-2.0
"""The runs in fixtures/<release>/pytorch resume, and continue as they did in their release."""

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
import pytest
import released_runs as released
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from regrouping import connect
from released_runs import FIXTURES, Record, flat
from saved_jobs import by_tensor
from scape._comm import standalone
from torch import nn

pytestmark = pytest.mark.gloo_only("the releases recorded these runs on CPUs")
LATER_STEPS = 6


def noisy_error(p: torch.Tensor, number: int, phase: int) -> torch.Tensor:
    return p - 1 + 0.5 * torch.sin(torch.arange(p.numel()) + 0.3 * number + phase).view_as(p)


def sharp_error(p: torch.Tensor, number: int, phase: int) -> torch.Tensor:
    """All rows pull one way, so a step without damping's bases goes too far."""
    j = torch.arange(p.numel()).view_as(p).double()
    return p - (4 - 0.5 * torch.sin(j * j) - 0.1 * torch.sin(j + phase))


@dataclass(frozen=True)
class Problem:
    """What a release trained. `error` gives a parameter's gradient."""

    shapes: dict[str, tuple[int, ...]]
    options: dict
    saved_at: int = 30
    microbatches: int = 1
    error: Callable[[torch.Tensor, int, int], torch.Tensor] = noisy_error
    # The bounds for the update in flight, the next step and the later steps. Other shards or
    # residuals than the release's select other masks.
    same_masks: tuple[float, float, float] = 0, 0.02, 0.02
    other_masks: tuple[float, float, float] = 0, 0.4, 0.4


SPARSE = {"lr": 5e-3, "density": 0.25, "ramp_steps": 8}
OVERLAP = {"overlap_backward": True, "buckets": 2}
# At step 61, new bases are in flight, and momentum decays alike in 0.6.0 and later releases.
RECOMMENDED = Problem(
    {"weight": (32, 32), "bias": (32,)},  # No smaller matrix gets 8 directions.
    {"lr": 2e-3, "weight_decay": 0.1, "damping": 8, "delay": 1, "max_grad_norm": 1},
    saved_at=61,
    error=sharp_error,
    same_masks=(0.02, 0.02, 0.02),
    other_masks=(0.02, 0.25, 0.4),
)
# 0.7.0 and 0.8.0 boosted the sharp directions beyond today's bound, so their weights moved farther.
# Frozen weights would have an error of 1, and a lost basis shows in the residual.
BOOSTED = replace(RECOMMENDED, same_masks=(0.55, 0.55, 0.55), other_masks=(0.55, 0.55, 0.55))
# The recipe's warm-up ends, and its delay begins, in step 64.
RECIPE = replace(
    RECOMMENDED,
    options={"lr": 2e-3, "weight_decay": 0.1, "recipe": "recommended", "max_grad_norm": 1},
    saved_at=93,
)
BOOSTED_RECIPE = replace(RECIPE, same_masks=(0.85, 0.85, 0.85), other_masks=(0.85, 0.85, 0.85))
# The density changes in each step, and does not depend on timing.
ADAPTIVE = {"recipe": "adaptive", "densities": [0.25, 0.125, 0.1875] * 40}
MATRICES = replace(
    RECOMMENDED,
    shapes={"transposed.weight": (12, 16), "conv": (8, 2, 3, 3), "experts": (2, 4, 33)},
    options={"lr": 2e-3, "weight_decay": 0.1, "density": 0.25, "damping": 2},
)
BOOSTED_MATRICES = replace(MATRICES, same_masks=(0.35, 0.35, 0.35), other_masks=(0.35, 0.35, 0.4))
# 0.5.0 damped by another rule. A matrix without its basis has errors above 0.5, 1.2 and 2.6.
DAMPED = Problem(
    {
        "linear": (12, 16),
        "conv": (8, 2, 3, 3),
        "conv1d": (8, 4, 3),
        "experts": (2, 4, 33),
        "bias": (8,),
    },
    {"lr": 2e-3, "betas": (0.97, 0.999), "density": 0.25, "damping": 2, "max_grad_norm": 1000},
    saved_at=35,  # Step 34 was observed for new bases.
    error=sharp_error,
    same_masks=(0.02, 0.1, 0.35),
    other_masks=(0.02, 0.2, 0.65),
)
LAYER = Problem(
    {"weight": (16, 31), "bias": (16,)}, {**SPARSE, "betas": (0.9, 0.999), "max_grad_norm": 100}
)
BUCKETS = Problem(
    {"a.weight": (16, 31), "a.bias": (16,), "b.weight": (32, 16)},
    SPARSE
    | OVERLAP
    | {"buckets": 3, "ramp_power": 0.65, "residual_dtype": "bfloat16", "gradient_divide_factor": 4},
    microbatches=2,
)
EXPERT = Problem({**BUCKETS.shapes, "expert.weight": (4, 4)}, BUCKETS.options, microbatches=2)
LAYERS = Problem({"0.weight": (16, 31), "0.bias": (16,), "1.weight": (32, 16)}, SPARSE)
BY_RANK = Problem(
    {"0.weight": (8, 15), "0.bias": (8,), "1.weight": (16, 8)},
    {"lr": 5e-3, "betas": (0.9, 0.95)},
    saved_at=12,
)

# Each row has the problem, the numbers of ranks that resume it (the release's first), and options.
RUNS = {
    "22f0ee2/pytorch/recommended": (RECIPE, (2, 1), {}),
    "22f0ee2/pytorch/warm-up": (replace(RECIPE, saved_at=45), (2, 1), {}),
    "22f0ee2/pytorch/adaptive": (RECIPE, (2, 1), ADAPTIVE),
    "22f0ee2/pytorch/buckets": (MATRICES, (2, 1), {**OVERLAP, "delay": 1}),
    "22f0ee2/pytorch/mean": (MATRICES, (2, 1), {"save_mean_residual": True, "delay": 1}),
    "22f0ee2/pytorch/failed": (MATRICES, (2, 1), {}),
    "eb4fdb1/pytorch/recommended": (BOOSTED_RECIPE, (2, 1), {}),
    "eb4fdb1/pytorch/warm-up": (replace(BOOSTED_RECIPE, saved_at=45), (2, 1), {}),
    "eb4fdb1/pytorch/buckets": (BOOSTED_MATRICES, (2, 1), {**OVERLAP, "delay": 1}),
    "eb4fdb1/pytorch/mean": (BOOSTED_MATRICES, (2, 1), {"save_mean_residual": True, "delay": 1}),
    "eb4fdb1/pytorch/failed": (BOOSTED_MATRICES, (2, 1), {}),
    "d12e4ed/pytorch/recommended": (BOOSTED, (2, 1), {}),
    "d12e4ed/pytorch/buckets": (BOOSTED_MATRICES, (2, 1), {**OVERLAP, "delay": 1}),
    "d12e4ed/pytorch/mean": (BOOSTED_MATRICES, (2, 1), {"save_mean_residual": True, "delay": 1}),
    "d12e4ed/pytorch/failed": (BOOSTED_MATRICES, (2, 1), {}),
    "ded3a56/pytorch/recommended": (RECOMMENDED, (2, 1), {}),
    "ded3a56/pytorch/buckets": (MATRICES, (2, 1), {**OVERLAP, "delay": 1}),
    "ded3a56/pytorch/mean": (MATRICES, (2, 1), {"save_mean_residual": True, "delay": 1}),
    "ded3a56/pytorch/failed": (MATRICES, (2, 1), {}),
    "6083d4c/pytorch/changes": (DAMPED, (2, 1), {**OVERLAP, "delay": 1}),
    "6083d4c/pytorch/bfloat16": (DAMPED, (2, 1), {"dtype": torch.bfloat16}),
    "6083d4c/pytorch/mean": (DAMPED, (2, 1), {"save_mean_residual": True}),
    "6083d4c/pytorch/failed": (DAMPED, (2, 1), {}),
    "4998fe7/pytorch/changes": (
        LAYER,
        (2, 1),
        {**OVERLAP, "wire": "ternary", "delay": 1, "delay_start": 10},
    ),
    "4998fe7/pytorch/mean": (LAYER, (2, 1), {"save_mean_residual": True}),
    "4998fe7/pytorch/failed": (LAYER, (2, 1), {}),
    "4998fe7/pytorch/regrouped": (LAYER, (2, 1), {}),
    "427423d/pytorch/shared": (BUCKETS, (2, 1), {}),
    "427423d/pytorch/local": (EXPERT, (2,), {"rank_local": ["expert"]}),
    "90aeb4c/pytorch/float32": (LAYERS, (2, 1), {}),
    "90aeb4c/pytorch/bfloat16": (LAYERS, (2, 1), {"dtype": torch.bfloat16}),
    "90aeb4c/pytorch/blocks": (LAYERS, (2, 1), {"block_length": 8}),
    "90aeb4c/pytorch/hierarchical": (LAYERS, (4,), {"ranks_per_node": 2}),
    "ea9d5b1/pytorch/adamw": (BY_RANK, (2, 1), {"density": 0.1, "ramp_steps": 4}),
    "ea9d5b1/pytorch/adams": (
        BY_RANK,
        (2, 1),
        {"density": 0.1, "ramp_steps": 4, "kind": scape.SparseAdamS, "model": None},
    ),
    "ea9d5b1/pytorch/dense": (BY_RANK, (2, 1), {"density": 1, "wire": "float32"}),
}


class Job:
    def __init__(self, name: str, **more) -> None:
        self.name, self.model = name, nn.Module()
        self.problem, (self.savers, *_), own = RUNS[name]
        self.options = options = {"model": self.model, **self.problem.options, **own, **more}
        dtype, kind = options.pop("dtype", torch.float32), options.pop("kind", scape.SparseAdamW)
        for path, shape in self.problem.shapes.items():
            layer, _, leaf = path.rpartition(".")
            if layer and not hasattr(self.model, layer):
                self.model.add_module(layer, nn.Module())
                self.model.get_submodule(layer).is_transposed = layer == "transposed"
            zeros = nn.Parameter(torch.zeros(shape, dtype=dtype))
            self.model.get_submodule(layer).register_parameter(leaf, zeros)
        self.optimizer = kind(self.model.parameters(), **options)
        self.parts = {"model": self.model, "optimizer": self.optimizer}

    def save(self, file: str) -> None:
        states = {key: part.state_dict() for key, part in self.parts.items()}
        torch.save(states, FIXTURES / self.name / file)

    def load(self, source: str) -> None:
        files = sorted((FIXTURES / self.name).glob(source))
        if source == "dcp":
            # Folders from before 427423d need scape's planner on another number of ranks.
            reshards = self.problem in (BY_RANK, LAYERS) and dist.get_world_size() != self.savers
            dcp.load(
                self.parts,
                checkpoint_id=files[0],
                planner=scape.LoadPlanner() if reshards else None,
            )
            return
        saved = [torch.load(file, weights_only=True) for file in files]
        states = [each["optimizer"] for each in saved]
        self.model.load_state_dict(saved[0]["model"])
        self.optimizer.load_state_dict(states if len(states) > 1 else states[0])

    def train(self, steps: range) -> None:
        for step in steps:
            for microbatch in range(self.problem.microbatches):
                phase = microbatch + 7 * step + 3 * dist.get_rank()
                errors = (
                    self.problem.error(p, i, phase) for i, p in enumerate(self.model.parameters())
                )
                is_last = microbatch + 1 == self.problem.microbatches
                with contextlib.nullcontext() if is_last else self.optimizer.no_sync():
                    sum(error.square().sum() / 2 for error in errors).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()

    def go_on(self, records_next: bool = True) -> Record:
        def after(steps: range) -> np.ndarray:
            self.train(steps)
            self.optimizer.deliver()
            return flat(self.model.parameters())

        steps = range(self.problem.saved_at, self.problem.saved_at + LATER_STEPS)
        record = {"saved": flat(self.model.parameters()), "delivered": after(steps[:0])}
        record.update(released.moments(self.optimizer))
        if records_next:
            record["next"], steps = after(steps[:1]), steps[1:]
        record["later"] = after(steps)
        assert self.optimizer.report()["step"] == steps[-1]
        return record


def lose_a_rank(name: str) -> None:
    """The last rank closes its connections, and the survivors save their own parts."""
    group = connect(range(dist.get_world_size()))
    job = Job(name, process_group=group)
    job.train(range(job.problem.saved_at))
    job.optimizer.state_dict()  # waits for the masks in flight
    dist.barrier()
    if dist.get_rank() < job.savers:
        with pytest.raises(scape.PeerError):
            job.train(range(job.problem.saved_at, job.problem.saved_at + 1))
        job.save(f"rank-{dist.get_rank()}.pt")
    standalone.close(group)


def write(name: str) -> None:
    os.chdir(FIXTURES / name)  # DCP stores the path that it is given.
    job = Job(name)
    if name.endswith("failed"):
        job.load("rank-*.pt")
    else:
        job.train(range(job.problem.saved_at))
        dcp.save(job.parts, checkpoint_id="dcp")
        job.optimizer.consolidate_state_dict()
        if dist.get_rank() == 0:
            job.save("consolidated.pt")
    released.write_record(name, job.go_on())


def expect_whole_state(job: Job, want: Record) -> None:
    """ea9d5b1 recorded each rank's arrays instead of later weights, and omitted those of zeros."""
    np.testing.assert_array_equal(flat(job.model.parameters()), want["weights"])
    assert job.optimizer.param_groups[0]["lr"] == pytest.approx(5e-3 * 0.8**2)
    state = by_tensor(job.optimizer)

    def array(wanted: str) -> np.ndarray:
        return flat(values for (_, kind), values in state.items() if kind == wanted)

    zeros = np.zeros((1, want["weights"].size))
    for kind, key in ("m", "first moment"), ("v", "second moment"), ("rest", "rest of weights"):
        np.testing.assert_array_equal(array(kind), want.get(key, zeros).ravel(), key)
    np.testing.assert_allclose(array("residual"), want.get("residual", zeros).mean(0), atol=1e-6)
    steps = range(job.problem.saved_at, job.problem.saved_at + LATER_STEPS)
    job.train(steps)
    assert job.optimizer.report()["step"] == steps[-1]
    assert abs(flat(job.model.parameters()) - 1).sum() < abs(want["weights"] - 1).sum()


def expect_same_run(job: Job, want: Record) -> None:
    got = job.go_on("next" in want)
    delays = "delay" in job.options or job.problem in (RECIPE, BOOSTED_RECIPE)
    assert np.array_equal(got["saved"], got["delivered"]) != delays
    if job.problem is LAYER:  # Its release recorded the moments of the first parameter only.
        got.update({key: got[key][: 16 * 31].reshape(16, 31) for key in ("exp_avg", "exp_avg_sq")})
    released.expect_same_state(got, want)
    same_masks = dist.get_world_size() == job.savers and "save_mean_residual" not in job.options
    limits = job.problem.same_masks if same_masks else job.problem.other_masks
    bounds = dict(zip(("delivered", "next", "later"), limits))
    if not job.options.keys() & {"damping", "recipe"}:
        released.expect_same_moves(got, want, **bounds)
        return
    end = 0
    for p in job.model.parameters():
        part = slice(end, end := end + p.numel())
        released.expect_same_moves(got, want, part, **bounds)


def resume(names: list[str], source: str) -> None:
    for name in names:
        print(f"resuming {name}/{source} on {dist.get_world_size()} ranks", flush=True)
        job = Job(name)
        job.load(source)
        expect = expect_whole_state if job.problem is BY_RANK else expect_same_run
        expect(job, released.read_record(name))


def residual_growth(name: str, source: str, **options) -> float:
    """Returns the factor by which the next gradient raises the matrices' total residual."""

    def total() -> float:
        residuals = (x for (_, kind), x in by_tensor(job.optimizer).items() if kind == "residual")
        return abs(flat(x for x in residuals if x.numel() > 32)).sum()

    job = Job(name, max_grad_norm=None, **options)
    job.load(source)
    before = total()
    job.train(range(job.problem.saved_at, job.problem.saved_at + 1))
    return total() / before


def expect_stored_bases(names: list[str], source: str) -> None:
    """The next gradient is damped. An undamped optimizer shows what a loss of the bases does."""
    for name in names:
        lost = residual_growth(name, source, damping=0, ramp_steps=0, delay=0)
        assert residual_growth(name, source) < lost / 4, name


SOURCES = "dcp", "consolidated.pt", "rank-*.pt"


def test_the_table_covers_every_saved_run(ranks):
    for name in filter(released.begin_fixture, RUNS):
        savers = RUNS[name][1][0]
        if name.endswith("failed"):
            ranks(savers + 1, lose_a_rank, name)
        ranks(savers, write, name)
    folders = {path for path in FIXTURES.glob("*/pytorch/*") if path.is_dir()}
    assert folders == {FIXTURES / name for name in RUNS}
    for folder in folders:
        loaded = {path for source in SOURCES for path in folder.glob(source)}
        assert loaded and {*folder.iterdir()} == loaded | {*folder.glob("expected*.npz")}


@pytest.mark.parametrize("source", SOURCES)
def test_released_runs_resume(ranks, source):
    if source == "dcp" and torch.__version__ < "2.16":
        pytest.skip("torch 2.16 wrote these folders")
    names = [name for name in RUNS if any((FIXTURES / name).glob(source))]
    assert names
    for count in {count for name in names for count in RUNS[name][1]}:
        ranks(count, resume, [name for name in names if count in RUNS[name][1]], source)
    boosted = [name for name in names if name.startswith(("eb4fdb1", "d12e4ed"))]
    for count in 1, 2:
        ranks(count, expect_stored_bases, boosted, source)


def resume_without_options(name: str) -> None:
    job = Job(name, recipe=None, densities=())
    job.load("consolidated.pt")
    for setting in "density=0.25", "least_density=0.046875", "wire='ternary'", "block_length=16":
        assert f" {setting}," in repr(job.optimizer)
    job.train(range(job.problem.saved_at, job.problem.saved_at + LATER_STEPS))
    assert 0.046875 <= job.optimizer.report()["next_density"] <= 0.25


def test_an_adaptive_run_keeps_its_settings(ranks):
    ranks(2, resume_without_options, "22f0ee2/pytorch/adaptive")
