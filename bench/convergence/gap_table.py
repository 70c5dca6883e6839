# SPDX-License-Identifier: Apache-2.0
"""Sums up the real models' runs by their gap to dense training at the same rate."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from statistics import fmean

from .real_models import REAL_MODELS
from .settings import make_run
from .table import ROW_KEYS, Row, aligned, loss_text

HEADER = ("model", "held out", "lr", "dense loss", "loss", "gap", "gaps during the run, %")


def percent_above(loss: float, dense: float) -> float:
    return 100 * (loss / dense - 1)


def mean_curve(row: Row) -> list[float]:
    return [fmean(point) for point in zip(*(result.validation for result in row.by_seed.values()))]


@dataclass
class Cell:
    """The two rows have the same model, rate and seeds."""

    row: Row
    dense: Row

    @property
    def held_out(self) -> bool:
        return REAL_MODELS[self.row.run.workload].held_out

    @property
    def gap(self) -> float:
        return percent_above(self.row.mean("loss"), self.dense.mean("loss"))

    def curve_gaps(self) -> list[float]:
        return list(map(percent_above, mean_curve(self.row), mean_curve(self.dense)))

    def texts(self) -> tuple[str, ...]:
        run = self.row.run
        usual = make_run(workload=run.workload).words().values()
        shared = (word for key, word in run.words().items() if key not in {*ROW_KEYS, "seed"})
        changes = (word for word in shared if word not in usual)
        return (
            " ".join([run.workload, *changes]),
            "yes" if self.held_out else "",
            f"{run.lr:g}",
            loss_text(self.dense.mean("loss")),
            loss_text(self.row.mean("loss")),
            f"{self.gap:+.2f} %",
            " ".join(f"{gap:+.2f}" for gap in self.curve_gaps()),
        )


def cells_of(section: list[Row]) -> list[Cell]:
    """Leaves out a row unless dense training has finished at its rate on all of its seeds."""
    return [
        Cell(row, Row(dense.run, {seed: dense.by_seed[seed] for seed in row.by_seed}))
        for row in section
        for dense in section
        if row.run.method != "dense" and dense.run.method == "dense"
        if row.run.lr == dense.run.lr and dense.by_seed.keys() >= row.by_seed.keys()
    ]


def mean_line(cells: list[Cell], held_out: str) -> tuple[str, ...]:
    mean = fmean(cell.gap for cell in cells)
    return f"mean of {len(cells)}", held_out, "", "", "", f"{mean:+.2f} %", ""


def gap_tables(sections: dict[str, list[Row]]) -> str:
    """Returns a Markdown table for each setting of a method, or nothing without real models."""
    by_method: dict[str, list[Cell]] = defaultdict(list)
    for section in sections.values():
        if section[0].run.workload in REAL_MODELS:
            for cell in cells_of(section):
                words = (word for word in cell.row.label.split() if not word.startswith("lr="))
                by_method[" ".join(words)].append(cell)
    text = ""
    for method, cells in by_method.items():
        lines = [HEADER, *(cell.texts() for cell in cells), mean_line(cells, "")]
        if held_out := [cell for cell in cells if cell.held_out]:
            lines.append(mean_line(held_out, "yes"))
        text += f"## Real models: {method}\n\n{aligned(lines)}"
    return text
