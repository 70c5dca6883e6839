# SPDX-License-Identifier: Apache-2.0
"""Plain operators in place of torchtitan's compiled and fused ones. They run on any device, and do
not round float32 to bfloat16, which would magnify the last bits of a weight."""

import torch
from torchtitan.models.common.attention import VarlenInnerAttention
from torchtitan.tools import utils


def attend(self, q_THK, k_THK, v_THV, *, attention_metadata, scale=None, enable_gqa=False):
    """Causal attention within each packed document."""
    token = torch.arange(len(q_THK), device=q_THK.device)
    document = torch.bucketize(token, attention_metadata.cu_seq_q, right=True)
    mask = (document[:, None] == document).tril()
    q, k, v = (x.transpose(0, 1)[None] for x in (q_THK, k_THK, v_THV))
    attention = torch.nn.functional.scaled_dot_product_attention
    return attention(q, k, v, mask, scale=scale, enable_gqa=enable_gqa)[0].transpose(0, 1)


def install():
    VarlenInnerAttention.forward = attend
    utils.get_cuda_flash_attention_impl = lambda: None  # newer GPUs would need flash_attn
    torch.compiler.set_stance("force_eager")
