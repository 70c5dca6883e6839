# SPDX-License-Identifier: Apache-2.0
"""torchtitan is imported once, and every test forks its ranks as tests/pytorch does."""

import gc
import os
import sys
import warnings
from pathlib import Path

import pytest
import torch.distributed as dist

os.environ.update(GLOO_SOCKET_IFNAME="lo", HF_HUB_OFFLINE="1")
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # no threads before a fork
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # else gloo spins on shared cores
sys.path.append(str(Path(__file__).parents[1] / "pytorch"))

import cpu_shim  # noqa: E402, F401
from forking import Ranks, pytest_configure, pytest_terminal_summary  # noqa: E402, F401


def as_launched(function, *args):
    """A warning of scape's or a scheduler's is an error."""
    os.environ["LOCAL_RANK"] = str(dist.get_rank())
    warnings.filterwarnings("error", "scape")
    warnings.filterwarnings("error", r".*`optimizer\.step\(\)`")
    return function(*args)


@pytest.fixture
def launch(tmp_path):
    """Returns what `function(tmp_path, *args)` returns on each of `count` ranks."""
    gc.freeze()  # or every collection on a rank would visit and copy torchtitan's objects
    run = Ranks(tmp_path)
    yield lambda count, function, *args: run(count, as_launched, function, tmp_path, *args)
    gc.unfreeze()
