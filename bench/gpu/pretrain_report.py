# SPDX-License-Identifier: Apache-2.0
"""Turns the curves of bench.gpu.pretrain into pretrain.md and pretrain.svg. It needs no GPU."""

from __future__ import annotations

import argparse
from collections import defaultdict
from pathlib import Path

from ..convergence.gap_table import percent_above
from ..convergence.table import aligned, loss_text
from .llama_sizes import SIZES
from .pretrain_runs import (
    CASES,
    DENSE,
    NAMES,
    RANKS,
    RESULTS,
    SCAPE,
    Curve,
    Run,
    best_dense,
    read_curves,
)

HEADER = "run", "lr", "loss", "gap", "gaps during the run, %", "seconds"

Curves = dict[Run, Curve]


def sections_of(curves: Curves) -> list[Curves]:
    """Groups the runs that have had the same batches, and leaves out those without a point."""
    sections: dict[object, Curves] = defaultdict(dict)
    for run in sorted(curves, key=lambda run: (run.method != DENSE, run.method != SCAPE, run)):
        if (curve := curves[run]).points:
            sections[run.case, run.steps, run.seed, curve.start["text"]][run] = curve
    return list(sections.values())


def name_of(run: Run) -> str:
    return NAMES.get(run.method, f"scape, {run.method}")


def title_of(run: Run) -> str:
    size = SIZES[run.case]
    return f"{size.parameters / 1e6:.3g} M parameters, width {size.width}, seed {run.seed}"


def gaps_of(section: Curves, run: Run) -> dict[int, float]:
    """Per cent above the best dense run's validation loss, by step."""
    if (best := best_dense(section, run)) in (None, run):
        return {}
    dense = section[best].validation
    return {s: percent_above(loss, dense[s]) for s, loss in section[run].validation.items()}


def _row(section: Curves, run: Run) -> tuple[str, ...]:
    last, gaps, has_ended = section[run].points[-1], gaps_of(section, run), section[run].end
    return (
        name_of(run),
        f"{run.lr:g}",
        loss_text(last["validation"]) + ("" if has_ended else f", unfinished at {last['step']}"),
        f"{gaps[run.steps]:+.2f} %" if gaps and has_ended else "",
        " ".join(f"{gap:+.2f}" for gap in gaps.values()),
        f"{last['seconds']:.0f}",
    )


def markdown(curves: Curves) -> str:
    text = ""
    for section in sections_of(curves):
        run, curve = next(iter(section.items()))
        tokens, start = RANKS * CASES[run.case].rows * SIZES[run.case].context, curve.start
        text += (
            f"## {title_of(run)}\n\n{run.steps} steps of {tokens} tokens are {start['epochs']:.2f} "
            f"epochs of text {start['text']}. The GPU is {start['gpu']}, with torch "
            f"{start['torch']}. Gaps are to the best dense run's validation loss.\n\n"
        )
        text += aligned([HEADER, *(_row(section, run) for run in section)])
    return text


def plot(curves: Curves, path: Path) -> None:
    """Draws two panels for each section: the validation losses, and their gaps."""
    from ..convergence.plot import STYLES, save
    from ..convergence.rate_plot import panel_grid, rate_text

    sections = sections_of(curves)
    figure, cells = panel_grid(2 * len(sections), 2, aspect=1.8)
    for section, losses, gaps in zip(sections, cells[::2], cells[1::2]):
        for index, (run, curve) in enumerate(section.items()):
            is_worse = run.method == DENSE and run != best_dense(section, run)
            style = {
                "color": STYLES[run.method][2] if run.method in STYLES else f"C{index % 9 + 1}",
                "linestyle": "--" if is_worse else "-",
                "linewidth": 1.2,
                "label": f"{name_of(run)}, {rate_text(run.lr)}",
            }
            losses.plot(*zip(*curve.validation.items()), **style)
            if own := gaps_of(section, run):
                gaps.plot(*zip(*own.items()), **style)
        gaps.axhline(0, color=STYLES[DENSE][2], linewidth=1.2)
        losses.set_title(title_of(next(iter(section))), fontsize="medium")
        losses.legend(fontsize="small", frameon=False)
        for axes, label in (losses, "validation loss"), (gaps, "% above the best dense run"):
            axes.set(xlabel="step", ylabel=label)
            axes.grid(color="#e2e8f0")
            axes.spines[["top", "right"]].set_visible(False)
    save(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.gpu.pretrain_report", description=__doc__)
    parser.add_argument("files", type=Path, nargs="*", help=f"by default, {RESULTS} in --out")
    parser.add_argument("--out", type=Path, required=True, help="the results folder")
    args = parser.parse_args()
    files = args.files or [args.out / RESULTS]
    for file in files:
        if not file.is_file():
            parser.error(f"{file} is not a file")
    if not (text := markdown(curves := read_curves(*files))):
        parser.error("no run has reached its first validation")
    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "pretrain.md").write_text(text)
    print(text, end="")
    plot(curves, args.out / "pretrain.svg")


if __name__ == "__main__":
    main()
