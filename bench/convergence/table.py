# SPDX-License-Identifier: Apache-2.0
"""Averages over seeds, compares with dense training, and formats Markdown."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, replace
from statistics import fmean

from .settings import METHOD_SPECIFIC, Run
from .store import Result, dense_bytes

ROW_KEYS = {"method", "ranks", "skew", "lr", *METHOD_SPECIFIC}
HEADER = (
    *("run", "loss", "gap", "dense lr", "at equal lr"),
    *("bytes/step", "of dense", "ms/step", "seed: loss"),
)
BEST_HEADER = ("best setting per budget", "loss", "gap", "of dense", "inside the grid in")
TUNED = ("lr", "outer_lr", "outer_momentum", "error_decay", "muon_scale")


@dataclass
class Row:
    """Runs that differ only in their seed."""

    run: Run
    by_seed: dict[int, Result]

    @property
    def label(self) -> str:
        words = (word for key, word in self.run.words().items() if key in ROW_KEYS)
        return " ".join(words).removeprefix("method=")

    @property
    def percent(self) -> str:
        return f"{100 * self.mean('traffic'):.3g} %"

    def mean(self, field: str) -> float:
        return fmean(getattr(result, field) for result in self.by_seed.values())


def sections_of(results: dict[Run, Result]) -> dict[str, list[Row]]:
    """Groups the rows that share their dense baselines, under the settings they have in common."""
    groups: dict[Run, dict[int, Result]] = defaultdict(dict)
    for run in sorted(results, key=lambda run: (run.method != "dense", run)):
        groups[replace(run, seed=0)][run.seed] = results[run]
    sections = defaultdict(list)
    for run, by_seed in groups.items():
        words = run.baselines()[0].words()
        title = " ".join(words[key] for key in words if key not in ("method", "lr", "seed"))
        sections[title].append(Row(run, by_seed))
    return sections


def loss_text(loss: float) -> str:
    return f"{loss:.2e}" if loss < 0.01 else f"{loss:.4f}"


def dense_losses(row: Row, section: list[Row]) -> dict[float, float]:
    """Dense training's mean loss on the row's own seeds, by learning rate."""
    return {
        dense.run.lr: fmean(dense.by_seed[seed].loss for seed in row.by_seed)
        for dense in section
        if dense.run.method == "dense" and dense.by_seed.keys() >= row.by_seed.keys()
    }


def gap_at_equal_rate(row: Row, section: list[Row]) -> str:
    """The gap to dense training at the row's own rate, relative to the dense loss."""
    dense = dense_losses(row, section).get(row.run.lr)
    if row.run.method == "dense" or not dense or not math.isfinite(dense):
        return "-"
    return f"{100 * (row.mean('loss') / dense - 1):+.2f} %"


def gap_to_dense(row: Row, section: list[Row]) -> tuple[str, str]:
    """The gap to the best dense rate on the row's own seeds, and that rate with any caveat."""
    losses = dense_losses(row, section)
    finite = [(loss, lr) for lr, loss in losses.items() if math.isfinite(loss)]
    if not finite:
        return "-", "-"
    loss, lr = min(finite)
    caveat = ""
    if len(losses) < len(row.run.rates()):
        caveat = f" (only {len(losses)} tried)"
    elif lr in (min(losses), max(losses)):
        caveat = " (edge)"
    return f"{row.mean('loss') - loss:+.4f}", f"{lr:g}{caveat}"


def compares_methods(section: list[Row]) -> bool:
    return len({row.run.method for row in section} - {"dense"}) > 1


def best_rows(section: list[Row]) -> list[Row]:
    """Each method's best row at each byte budget, among those with its most seeds, by bytes."""
    finite = [row for row in section if math.isfinite(row.mean("loss"))]
    best: dict[tuple[str, float], Row] = {}
    for row in sorted(finite, key=lambda row: row.mean("loss")):
        method = row.run.method
        if len(row.by_seed) == max(len(r.by_seed) for r in finite if r.run.method == method):
            best.setdefault((method, float(f"{row.mean('traffic'):.2g}")), row)
    return [best[key] for key in sorted(best)]


def inside_grid(row: Row, section: list[Row], key: str) -> bool:
    """Whether `key` was tried lower and higher, and no such change was better on the same seeds."""
    value = getattr(row.run, key)
    sides = set()
    for other in section:
        seeds = other.by_seed.keys() & row.by_seed.keys()
        if seeds and other is not row and replace(other.run, **{key: value}) == row.run:
            if sum(other.by_seed[seed].loss - row.by_seed[seed].loss for seed in seeds) < 0:
                return False
            sides.add(getattr(other.run, key) < value)
    return len(sides) == 2


def best_cells(row: Row, section: list[Row]) -> tuple[str, ...]:
    gap, _ = gap_to_dense(row, section)
    inside = ", ".join(key for key in TUNED if inside_grid(row, section, key))
    return row.label, f"{row.mean('loss'):.4f}", gap, row.percent, inside or "-"


def cells(row: Row, section: list[Row]) -> tuple[str, ...]:
    traffic = row.mean("traffic")
    return (
        row.label,
        loss_text(row.mean("loss")),
        *gap_to_dense(row, section),
        gap_at_equal_rate(row, section),
        f"{traffic * dense_bytes(int(row.mean('parameters')), row.run.ranks):.0f}",
        row.percent,
        f"{row.mean('step_ms'):.1f}",
        ", ".join(f"{seed}: {loss_text(result.loss)}" for seed, result in row.by_seed.items()),
    )


def aligned(lines: list[tuple[str, ...]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines)]
    lines = [lines[0], tuple("-" * width for width in widths), *lines[1:]]
    return "".join(f"| {' | '.join(map(str.ljust, line, widths))} |\n" for line in lines) + "\n"


def markdown(sections: dict[str, list[Row]]) -> str:
    text = ""
    for title, section in sections.items():
        text += f"## {title}\n\n" + aligned([HEADER, *(cells(row, section) for row in section)])
        if compares_methods(section):
            best = best_rows(section)
            text += aligned([BEST_HEADER, *(best_cells(row, section) for row in best)])
    return text
