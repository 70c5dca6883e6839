# SPDX-License-Identifier: Apache-2.0
"""Megatron is imported once, and every test forks its ranks as tests/pytorch does."""

import os
import sys
from pathlib import Path

os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
sys.path.append(str(Path(__file__).parents[1] / "pytorch"))

import on_cpu  # noqa: E402  # before torch, which reads its TORCH_COMPILE_DISABLE

# isort: split
import machine  # noqa: E402
import pytest  # noqa: E402
from forking import (  # noqa: E402, F401
    Ranks,
    pytest_configure,
    pytest_generate_tests,
    pytest_terminal_summary,
)

with on_cpu.importing():
    import small_gpt  # noqa: F401


def on_own_device(function, *args):
    """On GPUs, Megatron's CUDA calls stay as they are."""
    if machine.on_gpu():
        on_cpu.allow_sequence_parallelism()
    else:
        on_cpu.install()
    return function(*args)


@pytest.fixture
def ranks(tmp_path, device_type):
    run = Ranks(tmp_path, device_type)
    return lambda count, function, *args: run(count, on_own_device, function, *args)
