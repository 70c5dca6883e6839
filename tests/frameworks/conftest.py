# SPDX-License-Identifier: Apache-2.0
"""The frameworks are imported once, and every test forks its ranks as tests/pytorch does."""

from __future__ import annotations

import gc
import importlib.util
import os
import sys
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

os.environ.update(
    ACCELERATE_USE_CPU="true", GLOO_SOCKET_IFNAME="lo", HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1"
)
_spec = importlib.util.spec_from_file_location(
    "forked_ranks", Path(__file__).parents[1] / "pytorch/conftest.py"
)
forked_ranks = sys.modules[_spec.name] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(forked_ranks)


def as_launched(function, *args):
    """Gives the rank torchrun's environment. A warning of scape's or a scheduler's is an error."""
    rank, size = str(dist.get_rank()), str(dist.get_world_size())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
    # After a fork torch rebuilds its thread pool, for which the threads that load weights race.
    torch.set_num_threads(1)
    warnings.filterwarnings("error", "scape")
    warnings.filterwarnings("error", r".*`optimizer\.step\(\)`")
    return function(*args)


@pytest.fixture
def launch(tmp_path):
    """Returns what `function(tmp_path, *args)` returns on each of two ranks."""
    gc.freeze()  # or every collection on a rank would visit and copy the frameworks' objects
    ranks = forked_ranks.Ranks(tmp_path)
    return lambda function, *args: ranks(2, as_launched, function, tmp_path, *args)


def pytest_terminal_summary(terminalreporter):
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    for report in reports:
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")
