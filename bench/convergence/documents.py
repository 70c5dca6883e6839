# SPDX-License-Identifier: Apache-2.0
"""Documents as rows of tokens, with every rare token, and with whole documents held out."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from .files import digest, replacing
from .language import HOLD_OUT_EVERY


class Rows(NamedTuple):
    """Each tensor is [rows, length], is shuffled, and holds the tokenizer's ids."""

    held_out: Tensor
    training: Tensor


def shuffled_rows(documents: list[list[int]], length: int) -> Tensor:
    tokens = torch.tensor([token for document in documents for token in document])
    rows = tokens[: len(tokens) // length * length].view(-1, length)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def split_rows(documents: list[list[int]], length: int) -> Rows:
    """Holds out every tenth document, so that validation shares no document with training."""
    training = [each for index, each in enumerate(documents) if index % HOLD_OUT_EVERY]
    return Rows(shuffled_rows(documents[::HOLD_OUT_EVERY], length), shuffled_rows(training, length))


def cached_rows(
    documents: list[str], tokenizer: PreTrainedTokenizerBase, length: int, cache: Path
) -> Rows:
    path = cache / f"rows-{digest(documents, tokenizer.name_or_path, length, HOLD_OUT_EVERY)}.pt"
    if not path.exists():
        tokens = tokenizer(documents, add_special_tokens=False, verbose=False)["input_ids"]
        with replacing(path) as partial:
            torch.save(tuple(split_rows(tokens, length)), partial)
    return Rows(*torch.load(path, weights_only=True))
