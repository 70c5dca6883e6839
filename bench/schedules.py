# SPDX-License-Identifier: Apache-2.0
"""Compares scape with AdamW on three abrupt schedules, with a small Transformer:

    python -m bench.schedules [--seeds 3] [--only rate_jump]

It prints the final validation losses. docs/results/convergence.md has the results.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import scape
import torch
from torch import nn
from torch.nn import functional
from torch.optim.lr_scheduler import LambdaLR

TOKENS, WIDTH, LENGTH, BATCH, LAYERS = 40, 64, 12, 16, 2
RANKS, RATE, BETAS = 2, 3e-3, (0.9, 0.95)
Cases = Iterator[tuple[str, dict[str, Any]]]  # Each has a title, and arguments of scape.compare.


class Language:
    """Random text in which a token depends on the last and the third last one."""

    def __init__(self, seed: int) -> None:
        random = torch.Generator().manual_seed(seed)
        near, far = 2 * torch.randn(2, TOKENS, TOKENS, generator=random)
        text = torch.randint(TOKENS, (20_000, LENGTH + 1), generator=random)
        for t in range(3, LENGTH + 1):
            odds = (near[text[:, t - 1]] + far[text[:, t - 3]]).softmax(1)
            text[:, t] = odds.multinomial(1, generator=random)[:, 0]
        self.validation, self._training = text[:1000], text[1000:]

    def batches(self) -> Iterator[torch.Tensor]:
        while True:
            yield self._training[torch.randint(len(self._training), (BATCH,))]


class Model(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(TOKENS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, 0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Linear(WIDTH, TOKENS)
        for matrix in (p for p in self.parameters() if p.dim() > 1):
            nn.init.normal_(matrix, std=0.02)

    def loss(self, text: torch.Tensor, head: nn.Module | None = None) -> torch.Tensor:
        hidden = self.tokens(text[:, :-1]) + self.positions.weight
        for layer in self.layers:
            hidden = layer(hidden, nn.Transformer.generate_square_subsequent_mask(LENGTH))
        logits = (head or self.head)(functional.layer_norm(hidden, (WIDTH,)))
        return functional.cross_entropy(logits[:, 2:].flatten(0, 1), text[:, 3:].flatten())


def adamw(model: Model) -> torch.optim.AdamW:
    return torch.optim.AdamW(model.parameters(), RATE, BETAS)


def scheduled(factor: Callable[[int], float], steps: int) -> dict[str, Any]:
    """`factor` gives each step's rate as a multiple of RATE."""
    return {"schedule": partial(LambdaLR, lr_lambda=factor), "steps": steps}


def rate_jump() -> Cases:
    def factor(step: int) -> float:
        return 0.1 if step < 150 else 3 * (350 - step) / 200

    yield "the rate rises thirtyfold after 150 steps", scheduled(factor, 350)


def layers_in_turns() -> Cases:
    def switch(turn: int, step: int, model: Model, optimizer: torch.optim.Optimizer) -> None:
        for i, layer in enumerate(model.layers) if step and step % turn == 0 else ():
            for p in layer.requires_grad_(i == step // turn % LAYERS).parameters():
                optimizer.state.pop(p, None)

    for turn in 10, 50:
        case = {**scheduled(lambda step: 1 - step / 300, 300), "before_step": partial(switch, turn)}
        yield f"one layer trains at a time, in turns of {turn} steps", case


def pretrained(language: Language, steps: int = 300) -> Model:
    torch.manual_seed(0)
    model, batches = Model(), language.batches()
    optimizer = adamw(model)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = RATE * (1 - step / steps)
        model.loss(torch.cat([next(batches) for _ in range(RANKS)])).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return model


def low_backbone() -> Cases:
    """Fine-tunes on a new language. The original one is evaluated with the original head."""
    old, new = Language(0), Language(1000)
    start = pretrained(old)
    old_head = copy.deepcopy(start.head)

    def two_rates(model: Model) -> torch.optim.AdamW:
        backbone = [p for name, p in model.named_parameters() if not name.startswith("head")]
        groups = [{"params": backbone, "lr": 2e-5}, {"params": model.head.parameters()}]
        return torch.optim.AdamW(groups, RATE, BETAS)

    def old_loss(model: Model, text: torch.Tensor) -> torch.Tensor:
        return model.loss(text, None if model.training else old_head)

    case = {"model": lambda: start, "batches": new.batches, "optimizer": two_rates, "steps": 200}
    yield "the backbone trains at 2e-5: the new text", {**case, "validation": [new.validation]}
    yield "the same: the original text", {**case, "validation": [old.validation], "loss": old_loss}


SCHEDULES = {cases.__name__: cases for cases in (rate_jump, layers_in_turns, low_backbone)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=SCHEDULES, default=list(SCHEDULES))
    args, language = parser.parse_args(), Language(0)
    common: dict[str, Any] = {
        "model": Model,
        "batches": language.batches,
        "loss": Model.loss,
        "optimizer": adamw,
        "validation": [language.validation],
        "max_grad_norm": 1.0,
        "evaluations": 1,
    }
    for name in args.only:
        for title, case in SCHEDULES[name]():
            comparison = scape.compare(**(common | case), seeds=args.seeds, ranks=RANKS)
            print(f"{title}\n{comparison}\n", flush=True)


if __name__ == "__main__":
    main()
