# SPDX-License-Identifier: Apache-2.0
"""Batches from the corpus of bench.convergence, or from a dataset of bench.paper."""

from __future__ import annotations

import os
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ..convergence.corpus import Corpus
from ..convergence.files import digest
from ..convergence.language import cached_tokens
from ..paper.errors import DataError
from ..paper.tokens import read_tokens
from .settings import Size

MAX_EPOCHS = 4


@dataclass(frozen=True)
class Text:
    training: Any  # arrays of token ids
    held_out: Any
    version: str

    def batch(self, size: Size, seed: str, held_out: bool = False) -> torch.Tensor:
        """[sequences, context + 1]. It depends only on `seed`, so a snapshot needs no position."""
        tokens, draw = self.held_out if held_out else self.training, random.Random(seed).randrange
        starts = [draw(len(tokens) - size.context) for _ in range(size.batch)]
        rows = np.stack([tokens[i : i + size.context + 1] for i in starts]).astype(np.int64)
        if rows.max() >= size.vocabulary:
            raise ValueError(f"the data has the id {rows.max()}; the model knows {size.vocabulary}")
        return torch.from_numpy(rows)

    def expect_enough(self, size: Size) -> None:
        needed = size.steps * size.batch * size.context
        if needed > MAX_EPOCHS * len(self.training) or len(self.held_out) <= size.context:
            raise ValueError(
                f"a run takes {needed:,} tokens, and the text has only {len(self.training):,}; "
                "give more with --data, or fewer --steps"
            )


def from_corpus(corpus: Corpus, cache: Path) -> Text:
    tokens = {name: torch.cat(x).numpy() for name, x in cached_tokens(corpus, "", cache).items()}
    return Text(**tokens, version=corpus.version)


def from_dataset(prefix: str) -> Text:
    """Holds out the last hundredth."""
    try:
        count = read_tokens(prefix).count
    except DataError as error:
        raise ValueError(str(error)) from None
    dtype = np.uint16 if os.path.getsize(f"{prefix}.bin") == 2 * count else np.int32
    tokens, cut = np.memmap(f"{prefix}.bin", dtype, "r"), count - count // 100
    return Text(tokens[:cut], tokens[cut:], digest(count, tokens[: 2**20].tobytes()))
