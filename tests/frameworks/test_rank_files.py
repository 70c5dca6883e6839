# SPDX-License-Identifier: Apache-2.0
"""Up to 0.9.0, each rank wrote a file of the optimizer's state beside the framework's."""

import os
import shutil
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import workload as w
from forking import on_ranks
from small_runs import RUNS, Regression

FIXTURES = Path(__file__).parents[1] / "fixtures" / "1265391/frameworks"


@pytest.mark.gloo_only("the fixtures were written on CPUs")
@pytest.mark.parametrize("framework", RUNS)
@on_ranks(2)
def test_they_resume_and_bad_ones_are_named(tmp_path, framework):
    script, name = RUNS[framework]
    folder = tmp_path / "old"
    if dist.get_rank() == 0:
        shutil.copytree(FIXTURES / framework, folder)
    dist.barrier()
    expected, saved = torch.load(folder / "expected.pt"), folder / name
    moved = (expected - w.flat(Regression().parameters())).norm()
    assert (script(tmp_path / "resumed", {}, saved) - expected).norm() <= 0.02 * moved

    files = sorted(saved.parent.glob(f"{saved.name}*.rank-*"))
    other = next(f for f in FIXTURES.rglob("*.rank-1-of-2") if framework not in f.parts)
    for problem, damage in {
        "is of another checkpoint": lambda: shutil.copy(other, files[1]),
        "has the state of another rank": lambda: shutil.copy(files[0], files[1]),
        "is corrupt": lambda: os.truncate(files[1], 1000),
        "is missing": files[1].unlink,
    }.items():
        if dist.get_rank() == 0:
            damage()
        dist.barrier()
        with pytest.raises(ValueError, match=f"^scape, rank 1: .*rank-1-of-2 {problem}"):
            script(tmp_path / "failed", {}, saved)
