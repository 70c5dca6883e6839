# SPDX-License-Identifier: Apache-2.0
"""The result of a comparison, with its table and its plot."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_DENSE = {"color": "#475569", "marker": "s"}
_SCAPE = {"label": "scape", "color": "#2563eb", "marker": "o"}


@dataclass(frozen=True)
class Curves:
    """One kind of loss, under both optimizers.

    Attributes:
        steps: the numbers of finished steps at which the loss was recorded.
        adamw: AdamW's losses, with a row per seed and a column per entry of `steps`.
        scape: scape's losses, of the same shape and with the same order of seeds.

    Raises:
        ValueError: if a shape differs, or there is no seed.
    """

    steps: Sequence[int]
    adamw: Sequence[Sequence[float]]
    scape: Sequence[Sequence[float]]

    def __post_init__(self) -> None:
        lengths = [[*map(len, losses)] for losses in (self.adamw, self.scape)]
        if lengths[0] != lengths[1] or set(lengths[0]) != {len(self.steps)}:
            raise ValueError(
                f"scape: the seeds have {lengths[0]} losses for AdamW and {lengths[1]} for scape, "
                f"expected the same seeds with {len(self.steps)} each"
            )

    def gaps(self) -> NDArray[np.float64]:
        """Returns (scape − AdamW) / |AdamW|, of shape [seeds, steps]. Below 0, scape is ahead."""
        adamw = np.array(self.adamw, dtype=np.float64)
        with np.errstate(divide="ignore", invalid="ignore"):
            return (np.array(self.scape, dtype=np.float64) - adamw) / np.abs(adamw)


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of `scape.compare`. Printing it shows `table()`.

    Attributes:
        training: the mean loss of the batches since the previous point.
        validation: the mean loss of the validation batches, or None if there were none.
        baseline: the dense optimizer, "AdamW" or "Muon". The curves' `adamw` has its losses.
    """

    training: Curves
    validation: Curves | None = None
    baseline: str = "AdamW"

    @property
    def gap(self) -> float:
        """The table's last gap, as a fraction. At 0.01, scape ends 1 % above AdamW."""
        return float(self._decisive()[1].gaps()[:, -1].mean())

    def table(self) -> str:
        """Returns a Markdown table of the validation loss, or without one of the training loss.

        A cell has the mean of the seeds, and their range if there are several. Each seed's gap is
        taken between its own two runs.
        """
        name, curves = self._decisive()
        columns = [
            ["step", *map(str, curves.steps)],
            [f"{name} loss, DDP + {self.baseline}", *_cells(curves.adamw, "#.4g")],
            [_SCAPE["label"], *_cells(curves.scape, "#.4g")],
            ["gap", *_cells(curves.gaps(), "+.2%")],
        ]
        widths = [max(map(len, column)) for column in columns]
        header, *rows = ([*map(str.rjust, row, widths)] for row in zip(*columns))
        rule = [":".rjust(width, "-") for width in widths]
        return "\n".join(f"| {' | '.join(row)} |" for row in (header, rule, *rows))

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Draws the losses and the table's gap, with a band from the lowest to the highest seed.

        Args:
            path: a file to write, whose suffix chooses the format, as in "losses.png".

        Returns:
            The figure, which a notebook displays.

        Raises:
            ImportError: without matplotlib, which the package's extra `plot` installs.
        """
        from matplotlib import pyplot

        losses = {"training": self.training, "validation": self.validation}
        panels = {name: curves for name, curves in losses.items() if curves is not None}
        count, dense = len(panels) + 1, {"label": f"DDP + {self.baseline}", **_DENSE}
        # A notebook displays only figures from pyplot, which keeps them until they are closed.
        figure, cells = pyplot.subplots(1, count, figsize=(3.3 * count, 3), layout="constrained")
        pyplot.close(figure)
        for axes, (name, curves) in zip(cells, panels.items()):
            _draw(axes, f"{name} loss", curves.steps, curves.adamw, dense)
            _draw(axes, f"{name} loss", curves.steps, curves.scape, _SCAPE)
        cells[0].legend(frameon=False)
        name, curves = self._decisive()
        cells[-1].axhline(0, color=_DENSE["color"], linewidth=1)
        _draw(cells[-1], f"gap in {name} loss, %", curves.steps, 100 * curves.gaps(), _SCAPE)
        if path is not None:
            figure.savefig(path)
        return figure

    def __repr__(self) -> str:
        return self.table()

    def _decisive(self) -> tuple[str, Curves]:
        if self.validation is None:
            return "training", self.training
        return "validation", self.validation


def _cells(by_seed: Any, form: str) -> list[str]:
    cells = []
    for seeds in np.array(by_seed).T:
        spread = f" ({seeds.min():{form}} to {seeds.max():{form}})" if len(seeds) > 1 else ""
        cells.append(f"{seeds.mean():{form}}{spread}")
    return cells


def _draw(axes: Axes, title: str, steps: Sequence[int], by_seed: Any, style: Any) -> None:
    values = np.array(by_seed)
    axes.plot(steps, values.mean(0), markersize=3, **style)
    axes.fill_between(steps, values.min(0), values.max(0), color=style["color"], alpha=0.2, lw=0)
    axes.set_title(title, fontsize="medium")
    axes.set_xlabel("step")
    axes.grid(color="#e2e8f0")
    axes.spines[["top", "right"]].set_visible(False)
