# SPDX-License-Identifier: Apache-2.0
"""Finds when each run reached a loss, and formats Markdown."""

from __future__ import annotations

from dataclasses import replace
from statistics import median

from ..convergence.table import aligned
from .network import changes
from .trial import Record, Trial

UNSTEADY_STEPS = 2  # DDP chooses its buckets in them
ADAPTING_STEPS = 20  # after a change of the link


def time_to(target: float, record: Record) -> float | None:
    """The first time at this loss, interpolated between two evaluations."""
    before: tuple[float, float] | None = None
    for steps, loss in record.losses:
        now = record.seconds[steps]
        if loss <= target:
            return now - (now - before[0]) * (target - loss) / (before[1] - loss) if before else now
        before = now, loss
    return None


def extrapolated(trial: Trial, records: dict[Trial, Record]) -> Record:
    """The trial's median step throughout, with the losses of the same run on another link."""
    period = trial.run.interval if trial.run.uses("interval") else 1
    times = records[trial].seconds[UNSTEADY_STEPS::period]
    step = median(after - before for before, after in zip(times, times[1:])) / period
    whole = (each for each in records if (each.run, each.steps) == (trial.run, trial.run.steps))
    return replace(
        records[trial],
        seconds=[step * count for count in range(trial.run.steps + 1)],
        losses=next((records[each].losses for each in whole), []),
    )


def cells(trial: Trial, records: dict[Trial, Record], targets: list[float]) -> tuple[str, ...]:
    measured = records[trial]
    mark = " *" if trial.steps < trial.run.steps else ""
    record = extrapolated(trial, records) if mark else measured
    words = trial.run.words()
    settings = (words[key] for key in words if key not in ("workload", "rule", "method"))
    times = [*(time_to(target, record) for target in targets), record.seconds[-1]]
    return (
        trial.method,
        *("-" if seconds is None else f"{seconds:.0f}{mark}" for seconds in times),
        f"{record.losses[-1][1]:.3f}" if record.losses else "-",
        f"{measured.wire_bytes / trial.steps / 1e3:.1f}",
        f"{100 * sum(measured.held_up) / measured.seconds[-1]:.1f} %",
        " ".join(settings),
    )


def adaptation(trial: Trial, record: Record) -> str:
    """Describes a run on a link that changes, from ADAPTING_STEPS after each change to the next."""
    starts, text = [*changes(trial.link, trial.steps)], ""
    for start, end in zip(starts, [*starts[1:], trial.steps - 1]):
        if reports := record.reports[(first := start + ADAPTING_STEPS) : end]:
            waits, densities = zip(*reports)
            share = sum(waits) / (record.seconds[end] - record.seconds[first])
            text += (
                f"In steps {first} to {end}, scape waits for {100 * share:.1f} % of the time, at "
                f"densities from {min(densities):.3f} to {max(densities):.3f}.\n"
            )
    return text


def markdown(records: dict[Trial, Record], targets: list[float]) -> str:
    times = (f"s to {target:g}" for target in targets)
    header = ("method", *times, "s in all", "last loss", "kB/step", "held up", "settings")
    text = ""
    for link in dict.fromkeys(trial.link for trial in records):
        rows = (cells(trial, records, targets) for trial in records if trial.link == link)
        text += f"## {link}\n\n{aligned([header, *rows])}"
        if "," in link:
            text += "".join(adaptation(*each) for each in records.items() if each[0].link == link)
    return text + "-: not reached. *: the median step on this link, times the steps.\n"
