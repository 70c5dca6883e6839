# SPDX-License-Identifier: Apache-2.0
"""Validation loss against time, one panel for each link."""

from __future__ import annotations

from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ..convergence.plot import STYLES, label_log_axis, save
from .table import extrapolated
from .trial import Record, Trial

LOSS_RANGE = 1.0  # above the lowest loss; the first steps would flatten the rest


def draw_link(axes: Axes, link: str, records: dict[Trial, Record], highest: float) -> None:
    """A line for each run: dashed if its times are extrapolated. scape's variants have dots."""
    for trial in (each for each in records if each.link == link):
        is_sampled = trial.steps < trial.run.steps
        record = extrapolated(trial, records) if is_sampled else records[trial]
        label, style = trial.method, "-"
        if trial.run.least_density:
            label, style = f"{label}, adaptive", ":"
        elif trial.run.wire == "ternary":
            label, style = f"{label}, slow_links", "-."
        if is_sampled:
            label, style = f"{label}, extrapolated", "--"
        first = next((i for i, (_, loss) in enumerate(record.losses) if loss <= highest), 0)
        shown = record.losses[max(first - 1, 0) :]
        axes.plot(
            [record.seconds[steps] for steps, _ in shown],
            [loss for _, loss in shown],
            color=STYLES["muon" if trial.run.muon else trial.run.method][2],
            linestyle=style,
            label=label,
        )
    title = link.replace("gbit", " Gbit/s").replace("mbit", " Mbit/s").replace("ms", " ms")
    axes.set_title(title.replace(":", ", round trip "), fontsize="medium")
    axes.set(xscale="log", xlabel="seconds (log scale)")
    axes.spines[["top", "right"]].set_visible(False)
    label_log_axis(axes, (1, 3))


def plot(records: dict[Trial, Record], path: Path) -> None:
    links = list(dict.fromkeys(trial.link for trial in records))
    lowest = min((loss for record in records.values() for _, loss in record.losses), default=0)
    figure = Figure(figsize=(2 + 3.5 * len(links), 2.7), layout="constrained", facecolor="white")
    (panels,) = figure.subplots(1, len(links), sharey=True, squeeze=False)
    for axes, link in zip(panels, links):
        draw_link(axes, link, records, lowest + LOSS_RANGE)
    panels[0].set(ylabel="validation loss", ylim=(lowest - 0.05, lowest + LOSS_RANGE))
    lines = {line.get_label(): line for axes in panels for line in axes.lines}
    handles = [lines[label] for label in sorted(lines, reverse=True)]
    figure.legend(handles=handles, loc="outside right center", frameon=False)
    save(figure, path)
