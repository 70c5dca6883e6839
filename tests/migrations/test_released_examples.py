# SPDX-License-Identifier: Apache-2.0
"""Released states of the examples RotatedAdam and ShardedOptimizer resume: see
tests/fixtures/README.md."""

import sys
from pathlib import Path

import pytest
import released_runs as released
import torch
import torch.distributed as dist
from released_runs import FIXTURES, Record, flat
from torch import nn

sys.path.append(str(Path(__file__).parents[2] / "examples" / "pytorch" / "paci"))

from rotated_adam import RotatedAdam  # noqa: E402
from sharded_optimizer import ShardedOptimizer  # noqa: E402

pytestmark = pytest.mark.gloo_only("the release recorded these runs on CPUs")
SAVED_AT, LATER_STEPS = 17, 6  # Step 20 refreshes the bases.
# Each row has the numbers of ranks that resume it, the release's first.
RUNS = {"ded3a56/paci-rotated": (1,), "ded3a56/paci-sharded": (2, 1)}


class Job:
    def __init__(self, name: str, **options) -> None:
        self.model = nn.ParameterList(torch.zeros(shape) for shape in [(6, 5), (5,), (4, 2, 3)])
        matrix, vector, filters = self.model
        groups = [{"params": [matrix, vector]}, {"params": [filters], "variant": "1st-unilateral"}]
        if name.endswith("sharded"):
            self.optimizer = ShardedOptimizer(
                self.model, groups, lambda group: RotatedAdam([group], **options), dist.group.WORLD
            )
        else:
            self.optimizer = RotatedAdam(groups, **options)

    def train(self, steps: range) -> None:
        """All ranks have the same gradients, so their number does not change the run."""
        for step in steps:
            for p in self.model:
                j = torch.arange(p.numel()).view_as(p).double()
                p.grad = p.detach() - (torch.sin(j * j) + torch.sin(j * j * j + step)).float()
            self.optimizer.step()

    def go_on(self) -> Record:
        saved = flat(self.model)
        self.train(range(SAVED_AT, SAVED_AT + LATER_STEPS))
        return {"saved": saved, "later": flat(self.model)}


def write(name: str) -> None:
    job = Job(name, lr=0.01, weight_decay=0.1)  # resume() gets these options from the state.
    job.train(range(SAVED_AT))
    states = {"model": job.model.state_dict(), "optimizer": job.optimizer.state_dict()}
    torch.save(states, FIXTURES / name / f"rank-{dist.get_rank()}.pt")
    released.write_record(name, job.go_on())


def resume(name: str) -> None:
    files = sorted((FIXTURES / name).glob("rank-*.pt"))
    saved, *others = (torch.load(file, weights_only=True) for file in files)
    for other in others:
        saved["optimizer"]["state"].update(other["optimizer"]["state"])
    job = Job(name)
    job.model.load_state_dict(saved["model"])
    job.optimizer.load_state_dict(saved["optimizer"])
    got, want = job.go_on(), released.read_record(name)
    released.expect_same_state(got, want)
    released.expect_same_moves(got, want, later=0.02)


@pytest.mark.parametrize("name", RUNS)
def test_a_released_state_resumes(ranks, name):
    if released.begin_fixture(name):
        ranks(RUNS[name][0], write, name)
    for count in RUNS[name]:
        ranks(count, resume, name)
