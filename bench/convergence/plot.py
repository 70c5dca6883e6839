# SPDX-License-Identifier: Apache-2.0
"""Validation loss against traffic, one panel for each section of the table."""

from __future__ import annotations

import math
from pathlib import Path

from matplotlib.figure import Figure

from .table import Row

MARKERS = {"dense": "s", "scape": "o", "accumulate": "v", "powersgd": "D", "diloco": "^"}


def plot(sections: dict[str, list[Row]], path: Path) -> None:
    heights = [max(3.0, 1 + 0.2 * len(rows)) for rows in sections.values()] or [1.0]
    figure = Figure(figsize=(11, sum(heights)), layout="constrained")
    grid = figure.add_gridspec(len(heights), height_ratios=heights)
    for index, (title, rows) in enumerate(sections.items()):
        axes = figure.add_subplot(grid[index])
        for row in rows:
            traffic = 100 * row.mean("traffic")
            marker = MARKERS[row.run.method]
            (point,) = axes.plot(traffic, row.mean("loss"), marker, label=row.label)
            losses = [result.loss for result in row.by_seed.values()]
            axes.vlines(traffic, min(losses), max(losses), color=point.get_color())
        dense = (row.mean("loss") for row in rows if row.run.method == "dense")
        if finite := list(filter(math.isfinite, dense)):
            axes.axhline(min(finite), color="gray", linestyle=":")
        axes.set(title=title, xscale="log", xlabel="bytes, % of dense", ylabel="validation loss")
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1), fontsize="small", frameon=False)
    figure.savefig(path)
