# SPDX-License-Identifier: Apache-2.0
"""Training loss against the step, one panel for each section whose runs have kept their losses."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from matplotlib.axes import Axes

from .plot import STYLES
from .rate_plot import panel_grid, rate_text, save_grid, title_of
from .table import Row

COLUMNS = 3
WINDOW = 10  # A point is the mean of this many steps.
LINE_STYLES = "-", "--", ":", "-."  # These mark the rates, from the highest to the lowest.


def has_curves(row: Row) -> bool:
    return all(result.curve for result in row.by_seed.values())


def draw_panel(axes: Axes, rows: list[Row]) -> None:
    """Draws each row's mean over its seeds."""
    rates = sorted({row.run.lr for row in rows}, reverse=True)
    for row in rows:
        name, _, color = STYLES[row.run.method]
        curves = np.array([result.curve for result in row.by_seed.values()])
        means = curves.mean(0).reshape(-1, WINDOW).mean(1)
        axes.plot(
            (np.arange(len(means)) + 0.5) * WINDOW,
            means,
            color=color,
            linestyle=LINE_STYLES[rates.index(row.run.lr) % len(LINE_STYLES)],
            linewidth=1.2,
            label="dense AdamW" if row.run.method == "dense" else name,
        )
    title = f"{title_of(rows[0].run)}, at {' and '.join(map(rate_text, rates))}"
    axes.set_title(title, fontsize="medium")
    axes.grid(color="#e2e8f0")
    axes.spines[["top", "right"]].set_visible(False)


def plot_curves(sections: dict[str, list[Row]], path: Path) -> bool:
    """Writes the plot and returns True, unless no section has curves of two methods."""
    with_curves = ([row for row in rows if has_curves(row)] for rows in sections.values())
    panels = [rows for rows in with_curves if len({row.run.method for row in rows}) > 1]
    if not panels:
        return False
    figure, cells = panel_grid(len(panels), COLUMNS, aspect=1.4)
    for axes, rows in zip(cells, panels):
        draw_panel(axes, rows)
    save_grid(figure, "step; dashed lines have a lower learning rate", "training loss", path)
    return True
