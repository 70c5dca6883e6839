# SPDX-License-Identifier: Apache-2.0
"""Lets torchtitan train on CPUs, over gloo, together with plain_kernels.py."""

import sys
import warnings
from types import SimpleNamespace

import torch
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils

DEVICE_MODULE = SimpleNamespace(
    current_device=lambda: 0,
    device_count=lambda: 1,
    empty_cache=lambda: None,
    get_device_name=lambda device: "CPU",
    get_device_properties=lambda device: SimpleNamespace(total_memory=1 << 30),
    is_initialized=lambda: False,
    memory_stats=lambda device: {},
    reset_peak_memory_stats=lambda: None,
    set_device=lambda device: None,
    synchronize=lambda: None,
)


def set_divide_factor(self, factor, original=FSDPModule.set_gradient_divide_factor):
    original(self, factor)
    self.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM


def mm(a, b, dtype):
    return a.to(dtype) @ b.to(dtype)


def addmm(c, a, b, dtype, *, beta=1, alpha=1, out):
    return torch.addmm(c.to(dtype), a.to(dtype), b.to(dtype), beta=beta, alpha=alpha, out=out)


def install():
    """Also in the modules that have imported the device's type and module by name."""
    modules = [vars(m) for name, m in sys.modules.items() if name.startswith("torchtitan.")]
    for name, value in (("device_type", "cpu"), ("device_module", DEVICE_MODULE)):
        old = getattr(utils, name)
        for names in modules:
            if names.get(name) is old:
                names[name] = value
    torch.library.impl("aten::mm.dtype", "CPU", mm)
    torch.library.impl("aten::addmm.dtype_out", "CPU", addmm)
    FSDPModule.set_gradient_divide_factor = set_divide_factor
    warnings.filterwarnings("ignore", "DTensor .* on cpu")
