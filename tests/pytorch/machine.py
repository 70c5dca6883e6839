# SPDX-License-Identifier: Apache-2.0
"""The machine's GPUs, and the device of the calling rank.

Ranks are forked, and CUDA does not work in the child of a process that has initialized it. So
pytest's own process must not touch a GPU; only ranks do.
"""

from __future__ import annotations

import functools
import os

import pytest
import torch

# Makes torch.cuda.is_available(), which frameworks call on import, leave CUDA uninitialized.
os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

BACKENDS = {"cpu": "gloo", "cuda": "nccl"}
_EMULATED = "libgpuless" in os.environ.get("LD_PRELOAD", "")
_device = torch.device("cpu")

fsdp2_averages = pytest.mark.skipif(
    torch.__version__ < "2.8", reason="torch 2.7's FSDP2 cannot average gradients over gloo"
)


def device() -> torch.device:
    """The CPU, or the calling rank's own GPU. Outside of ranks it is the CPU."""
    return _device


def on_gpu() -> bool:
    return _device.type == "cuda"


def emulated() -> bool:
    """Whether the GPUs are those of `gpuless torch`."""
    return _EMULATED


def size(usual, *, emulated):
    """The emulator's race check takes about a second per step and 100,000 parameters."""
    return emulated if _EMULATED else usual


@functools.cache
def gpu_count() -> int:
    """Asks CUDA in a child process, because NVML also lists GPUs that torch cannot use."""
    if not torch.distributed.is_nccl_available():
        return 0
    if (child := os.fork()) == 0:
        count = 0
        try:
            count = torch._C._cuda_getDeviceCount()
        finally:
            os._exit(count)
    return max(0, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def shares_its_gpu() -> bool:
    """Whether NCCL's ranks share the only GPU. The emulator's stand-in for NCCL refuses that."""
    return gpu_count() == 1 and (not _EMULATED or "GPULESS_NCCL" in os.environ)


def environment(device_type: str) -> dict[str, str]:
    """The variables of a rank: on CPUs it sees no GPU, and on GPUs it computes reproducibly."""
    if device_type == "cpu":
        return {"CUDA_VISIBLE_DEVICES": ""}
    return {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "NVIDIA_TF32_OVERRIDE": "0"}


def use(device_type: str, rank: int) -> None:
    """Gives a newly forked rank its device."""
    global _device
    os.environ.update(environment(device_type))
    if device_type == "cpu":
        # torch also queues a seed for each kind of GPU, and takes milliseconds to format the stack.
        torch.manual_seed = lambda seed: torch.default_generator.manual_seed(int(seed))
        return
    if torch.cuda._is_in_bad_fork():
        raise RuntimeError("a test or an import has initialized CUDA in pytest's own process")
    _device = torch.device("cuda", rank)
    torch.cuda.set_device(_device)
    # Tests compare runs bitwise. Only the plain attention has a deterministic backward pass.
    torch.use_deterministic_algorithms(True, warn_only=True)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
