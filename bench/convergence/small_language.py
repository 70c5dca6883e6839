# SPDX-License-Identifier: Apache-2.0
"""Language models with a reduced vocabulary: a mixture of experts, fine-tuning and LoRA."""

from __future__ import annotations

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, MixtralConfig

from .dataset import DatasetWorkload
from .frequent_tokens import Text
from .settings import PYTHIA

HELD_OUT = 512
LORA_RANK = 8


class Experts(DatasetWorkload):
    """A Mixtral from random weights. Training adds the router's load-balancing loss."""

    vocabulary = 500

    def __init__(self, text: Text) -> None:
        config = MixtralConfig(
            vocab_size=len(text.vocabulary),
            num_hidden_layers=2,
            hidden_size=64,
            intermediate_size=64,
            num_attention_heads=2,
            num_key_value_heads=2,
            num_local_experts=8,
        )
        super().__init__(AutoModelForCausalLM.from_config(config), text.sequences, HELD_OUT)
        if not any(len(shape) == 3 for shape in self.shapes):
            raise ValueError("workload=experts needs transformers 5, which stacks the experts")

    def loss(self, batch: Tensor) -> Tensor:
        balance = self.module.training
        return self.module(batch, labels=batch, use_cache=False, output_router_logits=balance).loss


class ShortFinetune(DatasetWorkload):
    """EleutherAI's Pythia. With `lora`, only adapters on its hidden linear layers train."""

    vocabulary = 2000

    def __init__(self, text: Text, lora: bool) -> None:
        model = AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
        model.config.vocab_size = len(text.vocabulary)
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight = torch.nn.Parameter(layer.weight.detach()[text.vocabulary])
        if lora:
            from peft import LoraConfig, get_peft_model  # no other workload needs it

            model = get_peft_model(model, LoraConfig(r=LORA_RANK, target_modules="all-linear"))
        super().__init__(model, text.sequences, HELD_OUT)

    def loss(self, batch: Tensor) -> Tensor:
        return self.module(batch, labels=batch, use_cache=False).loss
