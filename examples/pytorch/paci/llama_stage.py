# SPDX-License-Identifier: Apache-2.0
"""Cuts a Hugging Face Llama into pipeline stages."""

from __future__ import annotations

import torch
from torch import nn
from transformers import LlamaForCausalLM


class _OnAnotherStage(nn.Module):  # type: ignore[misc]
    def forward(self, hidden_states: torch.Tensor, *_: object, **__: object) -> torch.Tensor:
        return hidden_states


class LlamaStage(nn.Module):  # type: ignore[misc]
    """Stage `index` of `count`: tokens or hidden states in, hidden states or logits out.

    It takes `llama` apart and frees the other stages' weights. Its own keep their names, so the
    stages' state dicts together are that of `llama`. `autocast` computes in bfloat16.
    """

    def __init__(
        self, llama: LlamaForCausalLM, index: int, count: int, autocast: bool = False
    ) -> None:
        super().__init__()
        if not isinstance(llama, LlamaForCausalLM):
            raise TypeError(f"expected a LlamaForCausalLM, got {type(llama).__name__}")
        model, layers = llama.model, len(llama.model.layers)
        if not 0 <= index < count <= layers:
            raise ValueError(f"there is no stage {index} of {count} in a model of {layers} layers")
        if any(isinstance(layer, _OnAnotherStage) for layer in model.layers):
            raise ValueError("a stage has been cut from this model already")
        if count > 1 and llama.lm_head.weight is model.embed_tokens.weight:
            raise ValueError(
                "the embeddings are tied, but the first and the last stage step at different "
                "times; call untie(llama) first, or pass --untie to train_llama.py"
            )
        self._is_first, self._autocast = index == 0, autocast
        own = range(layers * index // count, layers * (index + 1) // count)
        for i in range(layers):
            if i not in own:
                model.layers[i] = _OnAnotherStage()
        if index > 0:
            model.embed_tokens = None
        if index < count - 1:
            model.norm, llama.lm_head = nn.Identity(), nn.Identity()
        self.model, self.lm_head = model, llama.lm_head
        self.train()  # from_pretrained leaves a model in evaluation mode

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inputs = {"input_ids" if self._is_first else "inputs_embeds": x}
        with torch.autocast(x.device.type, torch.bfloat16, enabled=self._autocast):
            return self.lm_head(self.model(**inputs, use_cache=False).last_hidden_state)


def untie(llama: LlamaForCausalLM) -> None:
    """Gives the output layer its own copy of the embeddings, which then trains separately."""
    llama.lm_head.weight = nn.Parameter(llama.lm_head.weight.detach().clone())
    llama.config.tie_word_embeddings = False


def next_token_loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())
