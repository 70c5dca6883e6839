# SPDX-License-Identifier: Apache-2.0
"""A GPT with learned positions, separate q, k and v matrices, and an untied output layer."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu, scaled_dot_product_attention

from .settings import Size


class Block(nn.Module):  # type: ignore[misc]
    def __init__(self, size: Size) -> None:
        super().__init__()
        width, self.heads, self.scale = size.width, size.heads, size.branch_scale
        self.attention_norm, self.mlp_norm = (nn.LayerNorm(width, bias=False) for _ in range(2))
        self.q, self.k, self.v, self.out = (nn.Linear(width, width, bias=False) for _ in range(4))
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor, sequences: Tensor) -> Tensor:
        """`x` has a row for each token of `sequences`."""
        normed, shape = self.attention_norm(x), (*sequences.shape, self.heads, -1)
        q, k, v = (each(normed).view(shape).transpose(1, 2) for each in (self.q, self.k, self.v))
        mixed = scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x.add(self.out(mixed.transpose(1, 2).reshape(x.shape)), alpha=self.scale)
        return x.add(self.down(gelu(self.up(self.mlp_norm(x)))), alpha=self.scale)


class Gpt(nn.Module):  # type: ignore[misc]
    def __init__(self, size: Size) -> None:
        super().__init__()
        self.tokens = nn.Embedding(size.vocabulary, size.width)
        self.positions = nn.Embedding(size.context, size.width)
        self.blocks = nn.ModuleList(Block(size) for _ in range(size.layers))
        self.norm = nn.LayerNorm(size.width, bias=False)
        self.head = nn.Linear(size.width, size.vocabulary, bias=False)
        for p in self.parameters():
            if p.dim() == 2:
                nn.init.normal_(p, std=0.02)

    def forward(self, batch: Tensor) -> Tensor:
        """The mean loss of `batch`, [sequences, context + 1]."""
        inputs = batch[:, :-1]
        x = (self.tokens(inputs) + self.positions.weight).flatten(0, 1)
        for block in self.blocks:
            x = block(x, inputs)
        return cross_entropy(self.head(self.norm(x)), batch[:, 1:].flatten())

    def stages(self, count: int) -> list[list[Tensor]]:
        """Each stage's parameters. The first also has the embeddings, and the last the output."""
        cuts = [len(self.blocks) * i // count for i in range(count + 1)]
        stages = [[*self.blocks[a:b].parameters()] for a, b in zip(cuts, cuts[1:])]
        stages[0] += [self.tokens.weight, self.positions.weight]
        stages[-1] += [self.norm.weight, self.head.weight]
        return stages
