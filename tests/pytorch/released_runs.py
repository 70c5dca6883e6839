# SPDX-License-Identifier: Apache-2.0
"""Compares a resumed run with what its release recorded: see tests/fixtures/README.md."""

import os
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

FIXTURES = Path(__file__).parents[1] / "fixtures"
Record = dict[str, np.ndarray]


def begin_fixture(name: str) -> bool:
    """Whether the caller has to write this fixture. An existing one is never replaced."""
    if not os.environ.get("SCAPE_WRITE_FIXTURES") or (FIXTURES / name).exists():
        return False
    (FIXTURES / name).mkdir(parents=True)
    return True


def flat(tensors) -> np.ndarray:
    whole = (t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors)
    return torch.cat([t.detach().flatten().float() for t in whole]).numpy()


def moments(optimizer) -> Record:
    state = optimizer.adamw_state_dict()["state"]
    keys = "exp_avg", "exp_avg_sq", "step"
    return {key: flat(state[i][key] for i in sorted(state)) for key in keys}


def write_record(name: str, record: Record) -> None:
    if dist.get_rank() == 0:
        np.savez_compressed(FIXTURES / name / "expected.npz", **record)


def read_record(name: str) -> Record:
    """A run with rank-local parameters has one record per rank."""
    own = FIXTURES / name / f"expected-{dist.get_rank()}.npz"
    with np.load(own if own.exists() else own.with_name("expected.npz")) as file:
        return dict(file)


def expect_same_state(got: Record, want: Record) -> None:
    """The stored weights and moments must load bitwise."""
    for key in want.keys() - {"delivered", "next", "later"}:
        np.testing.assert_array_equal(got[key], want[key], key)


def expect_same_moves(
    got: Record, want: Record, part: slice = slice(None), **bounds: float
) -> None:
    """Each bound limits the error of an update, as a fraction of the release's own update."""
    for key in want.keys() & {"delivered", "next", "later"}:
        start = "delivered" if key != "delivered" and "delivered" in want else "saved"
        moved, wanted = ((record[key] - record[start])[part] for record in (got, want))
        error, length = abs(moved - wanted).sum(), abs(wanted).sum()
        assert error <= bounds[key] * length, (key, part, error, length)
