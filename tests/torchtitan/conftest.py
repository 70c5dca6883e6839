# SPDX-License-Identifier: Apache-2.0
"""torchtitan is imported once, and every test forks its ranks as tests/pytorch does."""

import os
import sys
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

os.environ.update(GLOO_SOCKET_IFNAME="lo", HF_HUB_OFFLINE="1")
os.environ.update(HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # no threads before a fork
sys.path.append(str(Path(__file__).parents[1] / "pytorch"))

import machine  # noqa: E402  # before torchtitan asks whether there is a GPU

# isort: split
import cpu_shim  # noqa: E402
import plain_kernels  # noqa: E402
from forking import (  # noqa: E402, F401
    Ranks,
    pytest_configure,
    pytest_generate_tests,
    pytest_terminal_summary,
)


def as_launched(function, *args):
    """A warning of scape's or a scheduler's is an error."""
    os.environ["LOCAL_RANK"] = str(dist.get_rank())
    plain_kernels.install()
    if machine.on_gpu():
        torch.autograd.set_multithreading_enabled(False)  # as torchtitan's init_distributed does
    else:
        cpu_shim.install()
    warnings.filterwarnings("error", "scape")
    warnings.filterwarnings("ignore", "scape: the delay begins")  # early, in every short test
    warnings.filterwarnings("error", r".*`optimizer\.step\(\)`")
    return function(*args)


@pytest.fixture
def launch(tmp_path, device_type):
    """Returns what `function(tmp_path, *args)` returns on each of `count` ranks."""
    run = Ranks(tmp_path, device_type)
    return lambda count, function, *args: run(count, as_launched, function, tmp_path, *args)
