# SPDX-License-Identifier: Apache-2.0
"""Validation loss against the learning rate, one panel for each section that sweeps the rate."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator

from .plot import STYLES, save
from .settings import Run
from .table import Row

LEAST_RATES = 3  # Fewer rates make no curve.
MOST_COLUMNS = 5
PANEL_INCHES = 2.5
LLAMA_NAMES = {1: "small", 2: "medium", 3: "large"}

Curve = list[Row]  # The rows differ only in their rate, which ascends.


def curves_of(section: list[Row]) -> list[Curve]:
    """Returns the section's curves, or none unless a method other than dense training has one."""
    by_setting: dict[Run, Curve] = defaultdict(list)
    for row in sorted(section, key=lambda row: row.run.lr):
        by_setting[replace(row.run, lr=0)].append(row)
    curves = [rows for rows in by_setting.values() if len(rows) >= LEAST_RATES]
    return curves if any(rows[0].run.method != "dense" for rows in curves) else []


def rate_text(rate: float) -> str:
    return f"{rate:.1e}".replace(".0e", "e").replace("e-0", "e-")


def title_of(run: Run) -> str:
    return LLAMA_NAMES[run.size] if run.uses("size") else run.workload


def draw_curves(axes: Axes, curves: list[Curve]) -> None:
    """Draws each curve through its means, with a bar from the lowest to the highest seed."""
    methods = [rows[0].run.method for rows in curves]
    for rows, method in zip(curves, methods):
        name, marker, color = STYLES[method]
        if method == "dense":
            name = {"adamw": "dense AdamW", "adams": "dense AdamS"}[rows[0].run.rule]
        is_only = methods.count(method) == 1
        (line,) = axes.plot(
            [row.run.lr for row in rows],
            [row.mean("loss") for row in rows],
            marker=marker,
            markersize=4,
            color=color if is_only else None,
            label=name if is_only else rows[0].label.partition(" lr=")[0],
        )
        for row in rows:
            losses = [result.loss for result in row.by_seed.values()]
            axes.vlines(row.run.lr, min(losses), max(losses), color=line.get_color(), linewidth=1)


def draw_panel(axes: Axes, curves: list[Curve]) -> None:
    draw_curves(axes, curves)
    rows = [row for curve in curves for row in curve]
    axes.set_title(title_of(rows[0].run), fontsize="medium")
    axes.set_xscale("log")
    rates = sorted({row.run.lr for row in curves[-1]})
    axes.set_xticks(rates, [rate_text(rate) for rate in rates])
    axes.xaxis.set_minor_locator(NullLocator())
    losses = [loss for row in rows if math.isfinite(loss := row.mean("loss"))]
    if losses and max(losses) > 100 * min(losses) > 0:
        axes.set_yscale("log")
    axes.grid(color="#e2e8f0")
    axes.spines[["top", "right"]].set_visible(False)


def panel_grid(count: int, most_columns: int, aspect: float = 1) -> tuple[Figure, list[Axes]]:
    columns = min(count, most_columns)
    lines = math.ceil(count / columns)
    size = (aspect * PANEL_INCHES * max(columns, 2), PANEL_INCHES * lines + 0.6)
    figure = Figure(figsize=size, layout="constrained", facecolor="white")
    return figure, [figure.add_subplot(lines, columns, number + 1) for number in range(count)]


def save_grid(figure: Figure, x_label: str, y_label: str, path: Path) -> None:
    """Adds the labels, and one legend of the panels' solid lines."""
    lines = (line for axes in figure.axes for line in axes.lines if not line.is_dashed())
    handles = list({line.get_label(): line for line in lines}.values())
    figure.legend(handles=handles, loc="outside upper center", ncols=2, frameon=False)
    figure.supxlabel(x_label, fontsize="medium")
    figure.supylabel(y_label, fontsize="medium")
    save(figure, path)


def plot_rates(sections: dict[str, list[Row]], path: Path) -> bool:
    """Writes the plot and returns True, unless no section sweeps the rate."""
    panels = [curves for section in sections.values() if (curves := curves_of(section))]
    if not panels:
        return False
    figure, cells = panel_grid(len(panels), MOST_COLUMNS)
    for axes, curves in zip(cells, panels):
        draw_panel(axes, curves)
    save_grid(figure, "peak learning rate", "validation loss", path)
    return True
