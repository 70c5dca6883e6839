# SPDX-License-Identifier: Apache-2.0
"""Measures three schedules on which the recipe differs from AdamW, with a small Transformer:

    torchrun --nproc_per_node=2 -m bench.schedules [--seeds 3]

It prints validation losses, as means over the seeds. docs/results/convergence.md has the results.
"""

from __future__ import annotations

import argparse
import copy
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import scape
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

TOKENS, WIDTH, LENGTH, BATCH, LAYERS = 40, 64, 12, 32, 2
Options = dict[str, Any] | None  # scape's options, or None for AdamW
Row = tuple[str, list[float]]


class Language:
    """Random text in which a token depends on the last and the third last one."""

    def __init__(self, seed: int) -> None:
        self._random = torch.Generator().manual_seed(seed)
        near, far = 2 * torch.randn(2, TOKENS, TOKENS, generator=self._random)
        text = torch.randint(TOKENS, (20_000, LENGTH + 1), generator=self._random)
        for t in range(3, LENGTH + 1):
            odds = (near[text[:, t - 1]] + far[text[:, t - 3]]).softmax(1)
            text[:, t] = odds.multinomial(1, generator=self._random)[:, 0]
        self.validation, self._training = text[:1000], text[1000:]

    def batch(self, step: int) -> torch.Tensor:
        rows = torch.randint(19_000, (BATCH,), generator=self._random.manual_seed(step))
        return self._training[rows]


class Model(nn.Module):  # type: ignore[misc]
    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.tokens, self.positions = nn.Embedding(TOKENS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, 0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Linear(WIDTH, TOKENS)
        for matrix in (p for p in self.parameters() if p.dim() > 1):
            nn.init.normal_(matrix, std=0.02)

    def loss(self, text: torch.Tensor) -> torch.Tensor:
        hidden = self.tokens(text[:, :-1]) + self.positions.weight
        for layer in self.layers:
            hidden = layer(hidden, nn.Transformer.generate_square_subsequent_mask(LENGTH))
        logits = self.head(functional.layer_norm(hidden, (WIDTH,)))
        return functional.cross_entropy(logits[:, 2:].flatten(0, 1), text[:, 3:].flatten())

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def validate(self, language: Language) -> float:
        return float(self.loss(language.validation))


def train(
    model: Model,
    language: Language,
    options: Options,
    rates: Iterable[float],
    groups: list[dict[str, Any]] | None = None,
    before_step: Callable[[int, torch.optim.Optimizer], None] = lambda *_: None,
) -> Model:
    """`rates` are factors of the groups' rates, which default to 1. AdamW takes the whole batch on
    each rank, which is what DDP computes."""
    groups = groups or [{"params": model.parameters()}]
    if options is None:
        optimizer = torch.optim.AdamW(groups, 1.0, (0.9, 0.95))
    else:
        recipe = {"recipe": "recommended", "max_grad_norm": 1.0, **options}
        optimizer = scape.SparseAdamW(groups, 1.0, model=model, **recipe)
    bases = [group["lr"] for group in optimizer.param_groups]
    for step, rate in enumerate(rates):
        for group, base in zip(optimizer.param_groups, bases):
            group["lr"] = base * rate
        before_step(step, optimizer)
        batch = language.batch(step)
        if options is None:
            model.loss(batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        else:
            model.loss(batch.chunk(dist.get_world_size())[dist.get_rank()]).backward()
        optimizer.step()
        optimizer.zero_grad()
    if options is not None:
        optimizer.deliver()
    return model


def decay(rate: float, steps: int) -> list[float]:
    return [rate * (1 - step / steps) for step in range(steps)]


def rate_jump(seed: int) -> Iterator[Row]:
    low, high, language = 3e-4, 9e-3, Language(seed)
    for warm_up in 0, 20, 100:
        rise = [low + (high - low) * step / warm_up for step in range(warm_up)]
        rates = [low] * 150 + rise + decay(high, 200 - warm_up)
        ways: tuple[Options, ...] = None, {}
        models = (train(Model(seed), language, options, rates) for options in ways)
        yield f"a warm-up of {warm_up} steps: AdamW, scape", [m.validate(language) for m in models]


def short_turns(seed: int) -> Iterator[Row]:
    language = Language(seed)

    def run(options: Options, turn: int) -> float:
        model = Model(seed)

        def switch(step: int, optimizer: torch.optim.Optimizer) -> None:
            for i, layer in enumerate(model.layers) if step and step % turn == 0 else ():
                for p in layer.requires_grad_(i == step // turn % LAYERS).parameters():
                    optimizer.state.pop(p, None)

        train(model, language, options, decay(3e-3, 300), None, switch)
        return float(model.validate(language))

    ways: tuple[Options, ...] = None, {}, {"density": 1}
    for turn in 10, 50:
        yield f"turns of {turn} steps: AdamW, scape, density 1", [run(way, turn) for way in ways]


def low_backbone(seed: int) -> Iterator[Row]:
    old, new = Language(seed), Language(seed + 1000)
    start = train(Model(seed), old, None, decay(3e-3, 300))

    def run(options: Options, rate: float, **own: int) -> list[float]:
        model = copy.deepcopy(start)
        backbone = [p for name, p in model.named_parameters() if not name.startswith("head")]
        groups: list[dict[str, Any]] = [{"params": backbone, "lr": rate, **own}]
        groups.append({"params": model.head.parameters(), "lr": 3e-3})
        on_new = train(model, new, options, [1.0] * 200, groups).validate(new)
        model.head = start.head
        return [on_new, model.validate(old)]

    for rate in 2e-5, 4e-5, 8e-5:
        yield f"AdamW at {rate}: new, old data", run(None, rate)
    yield "scape at 2e-05: new, old data", run({}, 2e-5)
    yield "scape at 2e-05 with damping 0: new, old data", run({}, 2e-5, damping=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    warnings.filterwarnings("ignore", "scape: ")
    dist.init_process_group("gloo")
    for measure in rate_jump, short_turns, low_backbone:
        for rows in zip(*map(measure, seeds)):
            means = torch.tensor([losses for _, losses in rows]).mean(0)
            if dist.get_rank() == 0:
                print(
                    f"{measure.__name__}, {rows[0][0]}:", *(f"{x:.3f}" for x in means), flush=True
                )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
