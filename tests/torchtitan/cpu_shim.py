# SPDX-License-Identifier: Apache-2.0
"""Lets torchtitan train on CPUs, over gloo. Import it before anything else of torchtitan."""

import os
import warnings
from types import SimpleNamespace

os.environ.update(CUDA_VISIBLE_DEVICES="", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="disabled")

import torch  # noqa: E402
from torch.distributed.fsdp import FSDPModule  # noqa: E402
from torchtitan.tools import utils  # noqa: E402

utils.device_type = "cpu"
utils.device_module = SimpleNamespace(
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

from torchtitan.models.common.attention import VarlenInnerAttention  # noqa: E402


def attend(self, q_THK, k_THK, v_THV, *, attention_metadata, scale=None, enable_gqa=False):
    """Causal attention within each packed document."""
    token = torch.arange(len(q_THK))
    document = torch.bucketize(token, attention_metadata.cu_seq_q, right=True)
    mask = (document[:, None] == document).tril()
    q, k, v = (x.transpose(0, 1)[None] for x in (q_THK, k_THK, v_THV))
    attention = torch.nn.functional.scaled_dot_product_attention
    return attention(q, k, v, mask, scale=scale, enable_gqa=enable_gqa)[0].transpose(0, 1)


def set_divide_factor(self, factor, original=FSDPModule.set_gradient_divide_factor):
    original(self, factor)
    self.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM


@torch.library.impl("aten::mm.dtype", "CPU")
def mm(a, b, dtype):
    return a.to(dtype) @ b.to(dtype)


@torch.library.impl("aten::addmm.dtype_out", "CPU")
def addmm(c, a, b, dtype, *, beta=1, alpha=1, out):
    return torch.addmm(c.to(dtype), a.to(dtype), b.to(dtype), beta=beta, alpha=alpha, out=out)


VarlenInnerAttention.forward = attend
FSDPModule.set_gradient_divide_factor = set_divide_factor
torch.compiler.set_stance("force_eager")
warnings.filterwarnings("ignore", "DTensor .* on cpu")
