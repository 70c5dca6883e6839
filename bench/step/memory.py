# SPDX-License-Identifier: Apache-2.0
"""This process's memory in MiB: on the host without mapped files, on a GPU torch's tensors."""

from __future__ import annotations

import ctypes
import os
import platform
from pathlib import Path

import torch

MIB = 1 << 20
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # from glibc's malloc.h


def keep_freed_memory() -> None:
    """Makes malloc reuse freed tensors without page faults, as a GPU's caching allocator does.
    That fragments the heap. With MALLOC_MMAP_THRESHOLD_=65536, only live tensors count instead."""
    if platform.libc_ver()[0] == "glibc" and "MALLOC_MMAP_THRESHOLD_" not in os.environ:
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_TRIM_THRESHOLD, 1024 * MIB)
        mallopt(M_MMAP_THRESHOLD, 32 * MIB)  # the most that it takes


def status_mib(field: str) -> float:
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def used_mib(device: torch.device) -> float:
    if device.type == "cuda":
        return float(torch.cuda.memory_allocated()) / MIB
    return status_mib("VmRSS") - status_mib("RssFile")


def peak_mib(device: torch.device) -> float:
    if device.type == "cuda":
        return float(torch.cuda.max_memory_allocated()) / MIB
    return status_mib("VmHWM") - status_mib("RssFile")


def reset_peak(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats()
    else:
        Path("/proc/self/clear_refs").write_text("5")
