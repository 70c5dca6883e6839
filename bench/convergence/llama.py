# SPDX-License-Identifier: Apache-2.0
"""A small Llama. Hugging Face's model initializes and validates it; a batched copy trains it."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM

from .language import CONTEXT, VOCABULARY, LanguageModel, Tokens
from .tape import Tape, Weight
from .workload import tensors_of

LAYERS, WIDTH, HEADS, MLP_WIDTH = 2, 64, 2, 176
HEAD_WIDTH = WIDTH // HEADS


class Llama(LanguageModel):
    def __init__(self, tokens: Tokens) -> None:
        config = LlamaConfig(
            num_hidden_layers=LAYERS,
            hidden_size=WIDTH,
            num_attention_heads=HEADS,
            intermediate_size=MLP_WIDTH,
            vocab_size=VOCABULARY,
        )
        super().__init__(LlamaForCausalLM(config), tokens)
        self.epsilon = config.rms_norm_eps
        self.cos, sin = self.module.model.rotary_emb(self.initial, torch.arange(CONTEXT)[None])
        self.signed_sin = torch.where(torch.arange(HEAD_WIDTH) < HEAD_WIDTH // 2, -sin, sin)
        self.causal_mask = torch.full((CONTEXT, CONTEXT), -torch.inf).triu(1)

    def backward(self, weights: Tensor, batches: Tensor, gradients: Tensor) -> float:
        tape = Tape(len(batches))
        tensors = map(Weight, tensors_of(weights, self.shapes), tensors_of(gradients, self.shapes))
        x = tape.embed(batches[..., :-1], next(tensors))
        for _ in range(LAYERS):
            x = self.layer(tape, x, tensors)
        gain, head = tensors
        return tape.backward(tape.scale(self.normalize(x), gain), head, batches[..., 1:])

    def layer(self, tape: Tape, x: Tensor, tensors: Iterator[Weight]) -> Tensor:
        *qkv, output, gate, up, down, attention_gain, mlp_gain = (next(tensors) for _ in range(9))
        normed = tape.scale(self.normalize(x), attention_gain)
        x = x + tape.linear(self.attend(*(tape.linear(normed, weight) for weight in qkv)), output)
        normed = tape.scale(self.normalize(x), mlp_gain)
        hidden = torch.nn.functional.silu(tape.linear(normed, gate)) * tape.linear(normed, up)
        return x + tape.linear(hidden, down)

    def normalize(self, x: Tensor) -> Tensor:
        return x * ((x * x).sum(-1, keepdim=True) / WIDTH + self.epsilon).rsqrt()

    def rotate(self, x: Tensor) -> Tensor:
        return x * self.cos + x.roll(HEAD_WIDTH // 2, -1) * self.signed_sin

    def attend(self, *qkv: Tensor) -> Tensor:
        query, key, value = (
            x.view(-1, CONTEXT, HEADS, HEAD_WIDTH).transpose(1, 2).flatten(0, 1) for x in qkv
        )
        scores = torch.baddbmm(
            self.causal_mask, self.rotate(query), self.rotate(key).mT, alpha=HEAD_WIDTH**-0.5
        )
        mixed = torch.bmm(scores.softmax(-1), value)
        return mixed.unflatten(0, (-1, HEADS)).transpose(1, 2).reshape_as(qkv[0])
