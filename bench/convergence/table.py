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
HEADER = ("run", "loss", "gap", "dense lr", "bytes/step", "of dense", "ms/step", "seed: loss")


@dataclass
class Row:
    """Runs that differ only in their seed."""

    run: Run
    by_seed: dict[int, Result]

    @property
    def label(self) -> str:
        words = (word for key, word in self.run.words().items() if key in ROW_KEYS)
        return " ".join(words).removeprefix("method=")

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


def gap_to_dense(row: Row, section: list[Row]) -> tuple[str, str]:
    """The gap to the best dense rate on the row's own seeds, and that rate with any caveat."""
    losses = {
        dense.run.lr: fmean(dense.by_seed[seed].loss for seed in row.by_seed)
        for dense in section
        if dense.run.method == "dense" and dense.by_seed.keys() >= row.by_seed.keys()
    }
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


def cells(row: Row, section: list[Row]) -> tuple[str, ...]:
    traffic = row.mean("traffic")
    return (
        row.label,
        f"{row.mean('loss'):.4f}",
        *gap_to_dense(row, section),
        f"{traffic * dense_bytes(int(row.mean('parameters')), row.run.ranks):.0f}",
        f"{100 * traffic:.1f} %",
        f"{row.mean('step_ms'):.1f}",
        ", ".join(f"{seed}: {result.loss:.4f}" for seed, result in row.by_seed.items()),
    )


def markdown(sections: dict[str, list[Row]]) -> str:
    text = ""
    for title, section in sections.items():
        lines = [HEADER, *(cells(row, section) for row in section)]
        widths = [max(map(len, column)) for column in zip(*lines)]
        lines.insert(1, tuple("-" * width for width in widths))
        text += f"## {title}\n\n"
        text += "".join(f"| {' | '.join(map(str.ljust, line, widths))} |\n" for line in lines)
        text += "\n"
    return text
