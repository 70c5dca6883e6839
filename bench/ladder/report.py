# SPDX-License-Identifier: Apache-2.0
"""The finished rows as a table, and as a plot of the gap against the size."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from ..convergence.store import Result
from ..convergence.table import aligned
from .rungs import DENSITIES, Lookup, Rung

HEADER = ("model", "parameters", "rate", "density", "dense", "scape", "gap", "by seed", "bytes")


@dataclass(frozen=True)
class Row:
    name: str
    is_pretrained: bool
    lr: float
    density: float
    pairs: list[tuple[Result, Result]]  # dense and sparse, for each seed

    @property
    def parameters(self) -> int:
        return self.pairs[0][0].parameters

    @property
    def gaps(self) -> list[float]:
        return [sparse.loss - dense.loss for dense, sparse in self.pairs]

    def cells(self) -> tuple[str, ...]:
        return (
            self.name,
            f"{self.parameters / 1e6:.2f} M",
            f"{self.lr:g}",
            f"{100 * self.density:g} %",
            *(f"{fmean(result.loss for result in side):.3f}" for side in zip(*self.pairs)),
            f"{fmean(self.gaps):+.3f}",
            ", ".join(f"{gap:+.3f}" for gap in self.gaps),
            f"{100 * fmean(sparse.traffic for _, sparse in self.pairs):.2f} %",
        )


def rows_of(rungs: Mapping[str, Rung], lookup: Lookup) -> list[Row]:
    """Those whose rate is found, and that have all their seeds."""
    rows = []
    for name, rung in rungs.items():
        lr, missing = rung.search(lookup)
        for density in () if missing else DENSITIES:
            dense, sparse = rung.dense(lr), rung.sparse(lr, density)
            pairs = [(a, b) for a, b in zip(map(lookup, dense), map(lookup, sparse)) if a and b]
            if len(pairs) == rung.seeds:
                rows.append(Row(name, bool(dense[0].model), lr, density, pairs))
    return rows


def markdown(rows: list[Row]) -> str:
    return aligned([HEADER, *(row.cells() for row in rows)])


def plot(rows: list[Row], path: Path) -> None:
    """A line through the models that start from random weights. Bars span the seeds."""
    from matplotlib.figure import Figure  # --help works without it

    from ..convergence.plot import save

    figure = Figure(figsize=(6.5, 3.5), layout="constrained", facecolor="white")
    axes = figure.add_subplot(xscale="log", xlabel="parameters", ylabel="loss above dense training")
    axes.axhline(0, color="#475569", linestyle="--", linewidth=1)
    for density, color in zip(DENSITIES, ("#2563eb", "#ea580c")):
        for is_pretrained, style, kind in ((False, "o-", "Llama"), (True, "D", "pretrained")):
            own = [r for r in rows if (r.density, r.is_pretrained) == (density, is_pretrained)]
            if not own:
                continue
            sizes, gaps = [row.parameters for row in own], [row.gaps for row in own]
            label = f"{100 * density:g} %, {kind}"
            axes.plot(sizes, [*map(fmean, gaps)], style, color=color, label=label)
            axes.vlines(sizes, [*map(min, gaps)], [*map(max, gaps)], color=color, linewidth=1)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    save(figure, path)
