# SPDX-License-Identifier: Apache-2.0
"""Next-token prediction on the corpus with a Hugging Face model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from .corpus import Corpus, model_version
from .files import digest, replacing
from .settings import SOURCES, Run
from .workload import Workload

CONTEXT = 32
VOCABULARY = 2048
HOLD_OUT_EVERY = 10

Tokens = dict[str, list[Tensor]]  # "training" and "held_out": one tensor per source


def tokenize(corpus: Corpus, model: str) -> Tokens:
    """Uses the tokenizer of `model`, or trains a BPE vocabulary if that is empty."""
    if model:
        tokenizer = AutoTokenizer.from_pretrained(model).backend_tokenizer
    else:
        tokenizer = ByteLevelBPETokenizer()
        text = (chunk for source in corpus.chunks for chunk in source)
        tokenizer.train_from_iterator(text, vocab_size=VOCABULARY, show_progress=False)
    tokens: Tokens = {"training": [], "held_out": []}
    for source in corpus.chunks:
        chunks = [torch.tensor(tokenizer.encode(chunk).ids) for chunk in source]
        tokens["held_out"].append(torch.cat(chunks[::HOLD_OUT_EVERY]))
        del chunks[::HOLD_OUT_EVERY]
        tokens["training"].append(torch.cat(chunks))
    return tokens


def cached_tokens(corpus: Corpus, model: str, cache: Path) -> Tokens:
    version = digest(corpus.version, model_version(model), VOCABULARY, HOLD_OUT_EVERY)
    path = cache / f"tokens-{version}.pt"
    if not path.exists():
        with replacing(path) as partial:
            torch.save(tokenize(corpus, model), partial)
    return dict(torch.load(path, weights_only=True))


def shuffled_windows(source: Tensor, run: Run) -> Tensor:
    """The run's sequences of one source, [steps, rows, length]. An epoch predicts each token once.

    Raises ValueError if the run needs more than its `epochs`.
    """
    generator = torch.Generator().manual_seed(run.seed)
    epochs = []
    for _ in range(run.epochs):
        shift = int(torch.randint(CONTEXT, (), generator=generator))
        windows = source[shift:].unfold(0, CONTEXT + 1, CONTEXT)
        epochs.append(windows[torch.randperm(len(windows), generator=generator)])
    sequences, needed = torch.cat(epochs), run.steps * run.batch // SOURCES
    if len(sequences) < needed:
        raise ValueError(
            f"the run needs {needed} sequences of each source, and epochs={run.epochs} of one "
            f"have {len(sequences)}; give more text with --corpus"
        )
    return sequences[:needed].unflatten(0, (run.steps, -1))


class LanguageModel(Workload):
    def __init__(self, module: torch.nn.Module, tokens: Tokens) -> None:
        super().__init__(module)
        self.tokens = tokens

    def batches(self, run: Run) -> Iterator[Tensor]:
        if not run.epochs:
            return super().batches(run)
        sources = [shuffled_windows(source, run) for source in self.tokens["training"]]
        batches: Sequence[Tensor] = torch.stack(sources, 2).flatten(1, 2).unbind()
        return iter(batches)

    def sample(self, rows: int, generator: torch.Generator, held_out: bool = False) -> Tensor:
        length = CONTEXT + 1
        sequences = []
        for source in self.tokens["held_out" if held_out else "training"] * (rows // SOURCES):
            start = torch.randint(len(source) - length, (1,), generator=generator).item()
            sequences.append(source.narrow(0, start, length))
        return torch.stack(sequences)

    def loss(self, batch: Tensor) -> Tensor:
        inputs, targets = batch[:, :-1], batch[:, 1:].reshape(-1)
        logits = self.module(input_ids=inputs, use_cache=False).logits
        return torch.nn.functional.cross_entropy(logits.view(len(targets), -1), targets)


class Pretrained(LanguageModel):
    validation_batches = 16

    def __init__(self, name: str, tokens: Tokens) -> None:
        super().__init__(AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32), tokens)
