# SPDX-License-Identifier: Apache-2.0
"""Megatron is imported once, and every test forks its ranks as tests/pytorch does."""

import os
import sys
from pathlib import Path

os.environ.update(GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
sys.path.append(str(Path(__file__).parents[1] / "pytorch"))

import on_cpu  # noqa: E402
import pytest  # noqa: E402
from forking import Ranks, pytest_configure  # noqa: E402, F401

on_cpu.install()


@pytest.fixture
def ranks(tmp_path):
    return Ranks(tmp_path)
