# SPDX-License-Identifier: Apache-2.0
"""The table has those of these columns that the run measures:

step ms      median over the timed steps, each until its last rank has finished
added ms     less the step of the peer "alone"
over ...     speed-up over the fastest dense peer
... / added  the time that the fastest dense peer adds, divided by this peer's
ramp s       scape's whole sparsity warm-up, with --time-ramp
ramp adds s  less as many of the timed steps
CPU ms       rank 0's processor time; on GPUs the time to enqueue the step
MB           payload received per step, in the mean over ranks
peak MiB     growth since before the model was made, on the larger rank; without NCCL's buffers
B/param      the same per parameter

If a rate is given with several round trips, a last table has the round trips that a step waits for:
the slope of its time from the shortest to the longest.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

ALONE = "alone"
PHASES = ("late", "transfer")


class Ramp(NamedTuple):
    """The length and duration of scape's sparsity warm-up."""

    steps: int
    seconds: float

    def added_seconds(self, step_ms: float) -> float:
        return self.seconds - self.steps * step_ms / 1e3


@dataclass
class Result:
    """One peer's row."""

    step_ms: float
    received_mb: float
    cpu_ms: float | None = None
    peak_mib: float | None = None
    bytes_per_parameter: float | None = None
    phases_ms: list[float] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    ramp: Ramp | None = None


def print_rows(corner: str, rows: Mapping[str, Mapping[str, str]], titles: Sequence[str]) -> None:
    """Leaves out the columns that no row has."""
    titles = [title for title in titles if any(title in row for row in rows.values())]
    lines = [[corner, *titles]]
    lines += [[name, *(row.get(title, "") for title in titles)] for name, row in rows.items()]
    first, *widths = (max(map(len, column)) for column in zip(*lines))
    for name, *cells in lines:
        print("  ".join([name.ljust(first), *map(str.rjust, cells, widths)]).rstrip(), flush=True)


def print_table(results: Mapping[str, Result], dense: Sequence[str]) -> None:
    """The speed-ups refer to the fastest of the peers in `dense`."""
    times = {name: r.step_ms for name, r in results.items()}
    best = min((times[name] for name in dense if name in times), default=None)

    def gain(added: float | None) -> float | None:
        return (best - times[ALONE]) / added if best and added and added > 0 else None

    rows = {}
    for name, r in results.items():
        added = r.step_ms - times[ALONE] if ALONE in times else None
        columns = [
            ("step ms", r.step_ms, 2),
            ("added ms", added, 2),
            ("over best dense", best / r.step_ms if best else None, 2),
            ("best dense added / added", gain(added), 2),
            ("ramp s", r.ramp.seconds if r.ramp else None, 2),
            ("ramp adds s", r.ramp.added_seconds(r.step_ms) if r.ramp else None, 2),
            ("CPU ms", r.cpu_ms, 2),
            ("MB", r.received_mb, 2),
            ("peak MiB", r.peak_mib, 0),
            ("B/param", r.bytes_per_parameter, 1),
        ]
        rows[name] = {title: f"{x:.{digits}f}" for title, x, digits in columns if x is not None}
    print_rows("peer", rows, [title for title, _, _ in columns])
    for name, r in results.items():
        for note in r.notes:
            print(f"{name}: {note}")
    phases = {
        name: {phase: f"{ms:.1f}" for phase, ms in zip(PHASES, r.phases_ms)}
        for name, r in results.items()
        if r.phases_ms
    }
    if phases:
        print()
        print_rows("ms by phase", phases, PHASES)


def print_round_trips(by_link: Mapping[str, Mapping[str, Result]]) -> None:
    """Prints nothing unless a rate has two round trips at the same packet loss."""
    by_rate: dict[str, dict[float, Mapping[str, Result]]] = {}
    for link, results in by_link.items():
        rate, _, rest = link.partition(":")
        round_trip, _, loss = rest.partition(":")
        if loss:
            rate += f" with {loss} loss"
        if round_trip:
            by_rate.setdefault(rate, {})[float(round_trip.removesuffix("ms"))] = results
    for rate, runs in by_rate.items():
        low, high = min(runs), max(runs)
        if low == high:
            continue
        print(f"\n== round trips waited for at {rate}, from {low:g} to {high:g} ms")
        for name, near in runs[low].items():
            print(f"{name}  {(runs[high][name].step_ms - near.step_ms) / (high - low):.2f}")
