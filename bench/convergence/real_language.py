# SPDX-License-Identifier: Apache-2.0
"""Trains a published language model on its own objective, with its own tokenizer."""

from __future__ import annotations

from abc import abstractmethod
from pathlib import Path
from typing import Any, ClassVar

import torch
import transformers
from torch import Tensor
from transformers import PreTrainedModel

from .corpus import Corpus
from .dataset import DatasetWorkload
from .documents import cached_rows
from .real_models import RealModel
from .small_language import LORA_RANK

CONTEXT = 64
MASKED = 10  # Each row hides this many tokens, about 15 %, so every row weighs the same.
SPANS = 3
IGNORED = -100  # cross_entropy() skips this target.


def keep_tokens(model: PreTrainedModel, vocabulary: Tensor) -> None:
    """Cuts the embedding and the output layer, so that token i is the former vocabulary[i]."""
    layers = torch.nn.ModuleList([model.get_input_embeddings(), model.get_output_embeddings()])
    for parameter in layers.parameters():
        parameter.data[: len(vocabulary)] = parameter.data[vocabulary]
    model.resize_token_embeddings(len(vocabulary))


def load_model(loader: Any, real: RealModel, vocabulary: Tensor) -> Any:
    if real.start == "random":
        changes = dict(real.config, vocab_size=len(vocabulary))
        config = transformers.AutoConfig.from_pretrained(real.name, **changes)
        model = loader.from_config(config, dtype=torch.float32)
    else:
        model = loader.from_pretrained(real.name, dtype=torch.float32)
        keep_tokens(model, vocabulary)
    if real.start == "lora":
        from peft import LoraConfig, get_peft_model  # The other models run without PEFT.

        transposed = any(isinstance(layer, transformers.Conv1D) for layer in model.modules())
        lora = LoraConfig(r=LORA_RANK, target_modules="all-linear", fan_in_fan_out=transposed)
        model = get_peft_model(model, lora)
    return model


def random_lengths(total: int, parts: int, generator: torch.Generator) -> list[int]:
    """Returns `parts` positive numbers whose sum is `total`."""
    ends = sorted((1 + torch.randperm(total - 1, generator=generator)[: parts - 1]).tolist())
    return [end - start for start, end in zip([0, *ends], [*ends, total])]


class RealLanguage(DatasetWorkload):
    """The vocabulary is cut to the special tokens and all that occur, which saves time."""

    loader: ClassVar[Any]  # This class of transformers loads the model with the right head.
    row_length: ClassVar[int]
    held_out_rows: ClassVar[int]

    def __init__(self, real: RealModel, corpus: Corpus, cache: Path) -> None:
        self.autocast = real.autocast
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(real.name)
        rows = cached_rows(getattr(corpus, real.text), self.tokenizer, self.row_length, cache)
        if len(rows.held_out) < self.held_out_rows:
            raise ValueError(
                f"the held-out documents have {len(rows.held_out)} rows of {self.row_length} "
                f"tokens, and {real.name} needs {self.held_out_rows}; give more text with --corpus"
            )
        examples = torch.cat([rows.held_out[: self.held_out_rows], rows.training])
        special = torch.tensor(self.tokenizer.all_special_ids)
        self.vocabulary = torch.cat([examples.flatten(), special]).unique()
        model = load_model(self.loader, real, self.vocabulary)
        super().__init__(model, torch.searchsorted(self.vocabulary, examples), self.held_out_rows)
        self.module.eval()  # Dropout would give each method other random numbers.
        self.curve_batches = self.held_out_rows // self.validation_rows // 8

    def number_of(self, special_token: str) -> Tensor:
        """Returns the token's number in the cut vocabulary, with the shape [1]."""
        ids = self.tokenizer.convert_tokens_to_ids([special_token])
        return torch.searchsorted(self.vocabulary, torch.tensor(ids))

    @abstractmethod
    def predict(self, batch: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the logits, [rows, length, vocabulary], and their targets, [rows, length]."""

    def loss(self, batch: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16, enabled=self.autocast):
            logits, targets = self.predict(batch)
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


class NextToken(RealLanguage):
    loader = transformers.AutoModelForCausalLM
    row_length = CONTEXT + 1
    held_out_rows = 512

    def predict(self, batch: Tensor) -> tuple[Tensor, Tensor]:
        return self.module(input_ids=batch[:, :-1], use_cache=False).logits, batch[:, 1:]


class MaskedTokens(RealLanguage):
    """BERT's objective. A batch is [rows, 2, CONTEXT]: the inputs and the targets."""

    loader = transformers.AutoModelForMaskedLM
    row_length = CONTEXT - 2
    held_out_rows = 1024

    def batch_of(self, examples: Tensor, generator: torch.Generator) -> Tensor:
        rows = len(examples)
        first = self.number_of(self.tokenizer.cls_token).expand(rows, 1)
        last = self.number_of(self.tokenizer.sep_token).expand(rows, 1)
        inputs = torch.cat([first, examples, last], 1)
        chosen = 1 + torch.rand(examples.shape, generator=generator).argsort()[:, :MASKED]
        targets = torch.full_like(inputs, IGNORED).scatter(1, chosen, inputs.gather(1, chosen))
        # As in BERT, a tenth of the chosen tokens stays, and a tenth becomes a random token.
        inputs.scatter_(1, chosen[:, 2:], int(self.number_of(self.tokenizer.mask_token)))
        random = torch.randint(len(self.vocabulary), (rows, 1), generator=generator)
        inputs.scatter_(1, chosen[:, 1:2], random)
        return torch.stack([inputs, targets], 1)

    def predict(self, batch: Tensor) -> tuple[Tensor, Tensor]:
        return self.module(input_ids=batch[:, 0]).logits, batch[:, 1]


class MaskedSpans(RealLanguage):
    """T5's span corruption. A row of a batch has the encoder's inputs, and then the targets."""

    loader = transformers.AutoModelForSeq2SeqLM
    row_length = CONTEXT
    held_out_rows = 1024

    def corrupt(self, row: Tensor, generator: torch.Generator) -> Tensor:
        kept = random_lengths(len(row) - MASKED, SPANS, generator)
        masked = random_lengths(MASKED, SPANS, generator)
        pieces = row.split([length for pair in zip(kept, masked) for length in pair])
        inputs, targets = [], []
        for span in range(SPANS):
            sentinel = self.number_of(f"<extra_id_{span}>")
            inputs += [pieces[2 * span], sentinel]
            targets += [sentinel, pieces[2 * span + 1]]
        end = self.number_of(self.tokenizer.eos_token)
        return torch.cat([*inputs, end, *targets, end])

    def batch_of(self, examples: Tensor, generator: torch.Generator) -> Tensor:
        return torch.stack([self.corrupt(row, generator) for row in examples])

    def predict(self, batch: Tensor) -> tuple[Tensor, Tensor]:
        inputs, targets = batch.tensor_split([-(MASKED + SPANS + 1)], 1)
        start = self.number_of(self.tokenizer.pad_token).expand(len(batch), 1)
        shifted = torch.cat([start, targets[:, :-1]], 1)
        outputs = self.module(input_ids=inputs, decoder_input_ids=shifted, use_cache=False)
        return outputs.logits, targets


OBJECTIVES: dict[str, type[RealLanguage]] = {
    "next_token": NextToken,
    "masked_tokens": MaskedTokens,
    "masked_spans": MaskedSpans,
}
