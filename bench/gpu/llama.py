# SPDX-License-Identifier: Apache-2.0
"""A Llama with a tied table, bfloat16 matrix products and a float32 residual stream.

The weights are cast outside the compiled functions, as autocast would cast them. So one
compilation of a block and one of the head serve all layers, and both types of weights.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .llama_sizes import Size

WEIGHT_DECAY = 0.1


def _normalized(x: Tensor, gain: Tensor) -> Tensor:
    return (x * torch.rsqrt(x.square().mean(-1, keepdim=True) + 1e-5) * gain).bfloat16()


def _block(x: Tensor, cos: Tensor, sin: Tensor, *weights: Tensor) -> Tensor:
    attention_gain, mlp_gain, query, key, value, output, gate, up, down = weights

    def heads(y: Tensor, weight: Tensor) -> Tensor:
        return F.linear(y, weight).unflatten(-1, (-1, 2 * cos.shape[-1]))

    def rotated(y: Tensor) -> Tensor:
        first, second = y.chunk(2, -1)
        return torch.cat([first * cos - second * sin, first * sin + second * cos], -1).bfloat16()

    y = _normalized(x, attention_gain)
    inputs = rotated(heads(y, query)), rotated(heads(y, key)), heads(y, value)
    y = F.scaled_dot_product_attention(*(each.transpose(1, 2) for each in inputs), is_causal=True)
    x = x + F.linear(y.transpose(1, 2).flatten(2), output)
    y = _normalized(x, mlp_gain)
    return x + F.linear(F.silu(F.linear(y, gate)) * F.linear(y, up), down)


def _head(x: Tensor, gain: Tensor, table: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(F.linear(_normalized(x, gain).flatten(0, 1), table).float(), targets)


def _cast(weight: Tensor) -> Tensor:
    """The view makes it a plain tensor for torch.compile's guards, even if no cast is needed."""
    return weight.to(torch.bfloat16 if weight.dim() == 2 else torch.float32).view_as(weight)


def _layer(width: int, mlp_width: int) -> nn.ModuleDict:
    """Holds a block's weights, in the order in which _block() takes them."""
    sizes = dict.fromkeys(("query", "key", "value", "output"), (width, width))
    sizes.update(gate=(width, mlp_width), up=(width, mlp_width), down=(mlp_width, width))
    norms = {name: nn.RMSNorm(width) for name in ("attention_norm", "mlp_norm")}
    linears = {name: nn.Linear(*size, bias=False) for name, size in sizes.items()}
    return nn.ModuleDict([*norms.items(), *linears.items()])


class Kernels:
    """The functions of a block and of the head, which all models of a process share."""

    def __init__(self) -> None:
        self.block: Callable[..., Tensor] = _block
        self.head: Callable[..., Tensor] = _head

    @property
    def are_compiled(self) -> bool:
        return self.block is not _block

    def compile(self, size: Size, rows: int) -> None:
        """Compiles them for batches of `rows`, or loads them from torch's cache on disk. They stay
        eager if that fails, as it does on a node without a C compiler for Triton."""
        model = make_llama(size._replace(layers=1), self, seed=0)
        self.block, self.head = (torch.compile(each, dynamic=False) for each in (_block, _head))
        try:
            model(zipf_batches(size, 1, rows, seed=0)[0]).backward()
        except Exception as error:  # Dynamo, Inductor and Triton each have their own kinds.
            print(f"torch.compile failed, so the model runs eagerly: {error}", file=sys.stderr)
            self.block, self.head = _block, _head
        torch.cuda.synchronize()


class Llama(nn.Module):  # type: ignore[misc]
    def __init__(self, size: Size, kernels: Kernels) -> None:
        super().__init__()
        self.kernels = kernels
        self.table = nn.Embedding(size.vocabulary, size.width)
        self.layers = nn.ModuleList(_layer(size.width, size.mlp_width) for _ in range(size.layers))
        self.norm = nn.RMSNorm(size.width)
        deviation = 0.02 * (768 / size.width) ** 0.5  # GPT-2's, scaled to the width
        for name, weight in self.named_parameters():
            if weight.dim() == 2:
                ends_branch = name.endswith(("output.weight", "down.weight"))
                nn.init.normal_(weight, std=deviation / (2 * size.layers) ** (0.5 * ends_branch))
        frequencies = 10_000 ** (-torch.arange(0, size.head_width, 2) / size.head_width)
        angles = torch.arange(size.context)[:, None, None] * frequencies
        self.rotation = angles.cos(), angles.sin()  # not buffers, which to() would round

    def forward(self, rows: Tensor) -> Tensor:
        """The mean loss on rows of `context` + 1 tokens."""
        rows = rows.long()
        x = self.table(rows[:, :-1]).float()
        for layer in self.layers:
            weights = (_cast(module.weight) for module in layer.values())
            x = self.kernels.block(x, *self.rotation, *weights)
        gain, table = _cast(self.norm.weight), _cast(self.table.weight)
        return self.kernels.head(x, gain, table, rows[:, 1:].flatten())

    def parameter_groups(self) -> list[dict[str, Any]]:
        """Only matrices decay."""
        return [
            {"params": [p for p in self.parameters() if p.dim() == dim], "weight_decay": decay}
            for dim, decay in ((2, WEIGHT_DECAY), (1, 0.0))
        ]

    def digest(self) -> str:
        """A hash of all bits of the weights."""
        state = hashlib.sha256()
        for weight in self.parameters():
            state.update(weight.detach().cpu().view(torch.uint8).numpy())
        return state.hexdigest()[:16]


def make_llama(size: Size, kernels: Kernels, seed: int, dtype: str = "float32") -> Llama:
    """Returns a model on the GPU, whose weights depend only on the seed."""
    torch.manual_seed(seed)
    with torch.device("cuda"):
        model = Llama(size, kernels)
    model.to(getattr(torch, dtype))
    return model


def zipf_batches(size: Size, count: int, rows: int, seed: int) -> Tensor:
    """Random tokens on the GPU, whose frequencies follow Zipf's law as those of a text do."""
    generator = torch.Generator().manual_seed(seed)
    exponents = torch.rand(count, rows, size.context + 1, generator=generator)
    return ((size.vocabulary**exponents).long() - 1).cuda()
