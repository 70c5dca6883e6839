# SPDX-License-Identifier: Apache-2.0
"""The table of the steps to a loss, and the plot of loss against steps."""

from __future__ import annotations

import math
from pathlib import Path

from matplotlib.figure import Figure

from ..convergence.plot import label_log_axis, save
from .curves import Curve, steps_to
from .settings import ADAM, METHODS, PAPER_SLOWDOWNS, PAPER_STAGES, Run


def ratio(steps: float, reference: float) -> str:
    return f"{steps / reference:.2f}" if math.isfinite(steps + reference) else ""


def table(curves: dict[Run, Curve], target: float) -> str:
    """In Markdown. A slowdown compares with the same method on one stage."""
    steps = {(run.method, run.stages): steps_to(curve, target) for run, curve in curves.items()}
    header = ["method", "stages", "rate", f"steps to a loss of {target:.3f}", "of Adam's"]
    rows = [[*header, "slowdown", "in the paper"], ["---"] * 7]
    for run in curves:
        own = steps[run.method, run.stages]
        references = (steps.get(key, math.inf) for key in [(ADAM, run.stages), (run.method, 1)])
        published = PAPER_SLOWDOWNS.get(run.method, "") if run.stages == PAPER_STAGES else ""
        count = f"{own:.0f}" if math.isfinite(own) else "not reached"
        cells = [run.method, str(run.stages), f"{run.lr:g}", count]
        rows.append([*cells, *(ratio(own, each) for each in references), str(published)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def plot(curves: dict[Run, Curve], target: float, path: Path) -> None:
    """A panel for each number of stages."""
    stages = sorted({run.stages for run in curves})
    figure = Figure(figsize=(3.6 * len(stages), 3.4), layout="constrained", facecolor="white")
    panels = figure.subplots(1, len(stages), sharex=True, sharey=True, squeeze=False)[0]
    for run, curve in curves.items():
        steps, losses = zip(*[*curve.items()][1:])
        color = f"C{METHODS.index(run.method)}"
        panels[stages.index(run.stages)].plot(steps, losses, ".-", color=color, label=run.method)
    for count, axes in zip(stages, panels):
        axes.set(title=f"{count} stage" + "s" * (count > 1), xlabel="steps", xscale="log")
        axes.axhline(target, color="gray", linestyle=":")
        label_log_axis(axes, (1, 3))
    untrained = max(curve[0] for curve in curves.values())
    panels[0].set_ylim(top=untrained)  # a spike would flatten the curves
    panels[0].set_ylabel("validation loss")
    panels[0].legend(frameon=False)
    save(figure, path)
