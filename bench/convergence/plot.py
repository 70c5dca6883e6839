# SPDX-License-Identifier: Apache-2.0
"""Validation loss against traffic, one panel for each section of the table."""

from __future__ import annotations

import math
from pathlib import Path

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from .table import Row, best_rows, compares_methods

STYLES = {  # name, marker, colour
    "dense": ("dense", "s", "#475569"),
    "muon": ("dense Muon", "X", "#b91c1c"),
    "scape": ("scape", "o", "#2563eb"),
    "accumulate": ("accumulation", "v", "#db2777"),
    "powersgd": ("PowerSGD", "D", "#9333ea"),
    "diloco": ("DiLoCo", "^", "#16a34a"),
    "muloco": ("MuLoCo", "P", "#a16207"),
    "sparseloco": ("SparseLoCo", "s", "#ea580c"),
}


def save(figure: Figure, path: Path) -> None:
    with rc_context({"svg.hashsalt": "scape"}):  # the same results give the same file
        figure.savefig(path, metadata={"Date": None})


def label_log_axis(axes: Axes, per_decade: tuple[int, ...]) -> None:
    axes.xaxis.set_major_locator(LogLocator(subs=per_decade))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.grid(color="#e2e8f0")


def draw_seeds(axes: Axes, row: Row, color: object) -> None:
    losses = [result.loss for result in row.by_seed.values()]
    axes.vlines(100 * row.mean("traffic"), min(losses), max(losses), color=color, linewidth=1)


def draw_runs(axes: Axes, rows: list[Row]) -> None:
    """A labelled point for each setting."""
    for row in rows:
        _, marker, _ = STYLES[row.run.method]
        (point,) = axes.plot(100 * row.mean("traffic"), row.mean("loss"), marker, label=row.label)
        draw_seeds(axes, row, point.get_color())
    dense = (row.mean("loss") for row in rows if row.run.method == "dense")
    if finite := list(filter(math.isfinite, dense)):
        axes.axhline(min(finite), color="gray", linestyle=":")
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), fontsize="small", frameon=False)


def draw_methods(axes: Axes, rows: list[Row]) -> None:
    """A line for each method, through its best setting at each byte budget."""
    for method, (name, marker, color) in STYLES.items():
        best = [row for row in best_rows(rows) if row.run.method == method]
        losses = [row.mean("loss") for row in best]
        if best and method == "dense":
            axes.axhline(losses[0], color=color, linestyle="--", linewidth=1, label=name)
        elif best:
            traffic = [100 * row.mean("traffic") for row in best]
            axes.plot(traffic, losses, marker=marker, color=color, label=name)
            for row in best:
                draw_seeds(axes, row, color)
    label_log_axis(axes, (1, 2, 5))
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)


def plot(sections: dict[str, list[Row]], path: Path) -> None:
    sizes = [
        (8.0, 4.0) if compares_methods(rows) else (11.0, max(3.0, 1 + 0.2 * len(rows)))
        for rows in sections.values()
    ]
    widths, heights = zip(*sizes or [(1.0, 1.0)])
    # The white background keeps the plot legible on a dark page.
    figure = Figure(figsize=(max(widths), sum(heights)), layout="constrained", facecolor="white")
    grid = figure.add_gridspec(len(heights), height_ratios=heights)
    for index, (title, rows) in enumerate(sections.items()):
        axes = figure.add_subplot(grid[index], xscale="log", ylabel="validation loss")
        axes.set_xlabel("bytes received, % of a dense float32 all-reduce")
        axes.set_title(title, fontsize="medium")
        axes.spines[["top", "right"]].set_visible(False)
        (draw_methods if compares_methods(rows) else draw_runs)(axes, rows)
    save(figure, path)
