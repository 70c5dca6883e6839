# SPDX-License-Identifier: Apache-2.0
"""Text in a vocabulary of its most frequent tokens, so that embedding and head take little time."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import AutoTokenizer

from .corpus import Corpus
from .files import digest, replacing
from .language import CONTEXT
from .settings import PYTHIA


class Text(NamedTuple):
    vocabulary: Tensor  # Pythia's ids of the tokens that are kept
    sequences: Tensor  # [n, CONTEXT] indices into `vocabulary`, shuffled


def keep_frequent(tokens: list[int], size: int) -> Text:
    """Each window of 2 CONTEXT tokens gives one sequence, if enough of its tokens are frequent."""
    vocabulary = sorted(token for token, _ in Counter(tokens).most_common(size))
    indices = torch.full([max(tokens) + 1], -1)
    indices[vocabulary] = torch.arange(len(vocabulary))
    windows = (window[window >= 0] for window in indices[tokens].split(2 * CONTEXT))
    sequences = torch.stack([window[:CONTEXT] for window in windows if len(window) >= CONTEXT])
    order = torch.randperm(len(sequences), generator=torch.Generator().manual_seed(0))
    return Text(torch.tensor(vocabulary), sequences[order])


def cached_text(corpus: Corpus, size: int, cache: Path) -> Text:
    path = cache / f"text-{digest(corpus.pages_version, PYTHIA, size, CONTEXT)}.pt"
    if not path.exists():
        pages = AutoTokenizer.from_pretrained(PYTHIA)(corpus.pages)["input_ids"]
        text = keep_frequent([token for page in pages for token in page], size)
        with replacing(path) as partial:
            torch.save(tuple(text), partial)
    return Text(*torch.load(path, weights_only=True))
