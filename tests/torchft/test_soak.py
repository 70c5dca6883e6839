# SPDX-License-Identifier: Apache-2.0
"""An ordinary script on four emulated hosts of unequal speed, through random events.

SCAPE_SOAK_SEED chooses the events, and SCAPE_SOAK_EVENTS their number. The script trains with
damping=8 and delay=1; SCAPE_SOAK_DAMPING=0 replaces damping by a sparsity warm-up. On GPUs,
SCAPE_SOAK_BACKEND=host sends through the host. Over gloo, messages are striped as on a long link.
"""

import gc
import math
import os
import statistics
from collections import defaultdict

import lost_peers
import machine
import namespaces
import pytest
import torch
from fleet import Fleet
from forking import need_gpus
from soak_events import HOSTS, STEPS_PER_EVENT, Events, Run
from soak_script import DAMPING, MICRO_BATCHES, TRANSPORT, WIDTH, schedule_of

SEED = int(os.environ.get("SCAPE_SOAK_SEED", "0"))
EVENTS = os.environ.get("SCAPE_SOAK_EVENTS")
# The run must outlast its events. On GPUs, it takes fewer steps while an event is under way.
SPARE_STEPS, SPARE_STEPS_ON_GPUS = 200, 60
MOST_REPEATED = 2  # steps, after a failure


def learning_rates(steps):
    optimizer = torch.optim.SGD([torch.zeros(1)])
    schedule = schedule_of(optimizer, steps)
    for _ in range(steps):
        yield optimizer.param_groups[0]["lr"]
        optimizer.step()
        schedule.step()


def expect_right_steps(records, steps):
    rates, shared = [*learning_rates(steps)], {}
    for e in records:
        assert e.lr == rates[e.step] and e.counts == [e.step] * 3, e
        assert shared.setdefault((e.group, e.step), e.shared) == e.shared, e


def expect_one_run(records):
    """Each group begins where all earlier ones have ended, also those that went on beside it."""
    assert len({e.origin for e in records}) == 1
    groups, reached = defaultdict(list), 0
    for e in records:
        groups[e.group].append(e.step)
    for group, steps in sorted(groups.items()):
        assert abs(min(steps) - reached) <= MOST_REPEATED, (group, min(steps), reached)
        reached = max(reached, max(steps) + 1)


def expect_division_by_speed(records):
    """Checks the steps that all members of a group have completed."""
    steps, counts = defaultdict(list), {False: [], True: []}
    for e in records:
        steps[e.group, e.step].append(e)
    for row in (row for row in steps.values() if len(row) == row[0].size):
        assert sorted(i for e in row for i in e.micro_batches) == [*range(MICRO_BATCHES)], row
        if len({e.is_slow for e in row}) > 1:
            for e in row:
                counts[e.is_slow].append(len(e.micro_batches))
    fast, slow = (statistics.mean(counts[is_slow]) for is_slow in (False, True))
    print(f"micro-batches per step: {fast:.2f} on fast replicas, {slow:.2f} on slow ones")
    assert fast > 1.2 * slow, (fast, slow)


def final_losses(folder, steps, events, on_gpus):
    folder.mkdir()
    with namespaces.hosts(HOSTS) as lighthouse, Fleet(lighthouse, folder) as fleet:
        run = Run(fleet, steps, on_gpus, timeout=30 if on_gpus else 8)
        Events(run, SEED).play(events)
        ends = run.finish()
    assert all(end.event == "end" and end.counts == [steps] * 3 for end in ends), ends
    assert all(end.shared == ends[0].shared for end in ends), ends
    records = [e for replica in fleet.replicas for e in replica.events("step")]
    expect_right_steps(records, steps)
    expect_one_run(records)
    expect_division_by_speed(records)
    return ends[0].losses


def command_for(events: int, on_gpus: bool) -> str:
    """The command repeats the events, but timing decides in which step each one happens."""
    settings = f"SCAPE_SOAK_SEED={SEED} SCAPE_SOAK_DAMPING={DAMPING} SCAPE_SOAK_EVENTS={events}"
    if on_gpus and machine.emulated():
        return f"{settings} SCAPE_SOAK_BACKEND={TRANSPORT or 'nccl'} .ci/run soak"
    settings += f" SCAPE_SOAK_BACKEND={TRANSPORT}" if TRANSPORT else ""
    marks = "gpu" if on_gpus else "'not gpu'"
    return f"{settings} python -m pytest -m {marks} tests/torchft/test_soak.py"


def soak(folder, record_property, events, on_gpus):
    record_property("to repeat this soak test", command_for(events, on_gpus))
    gc.freeze()
    steps = events * STEPS_PER_EVENT + (SPARE_STEPS_ON_GPUS if on_gpus else SPARE_STEPS)
    losses = final_losses(folder / "disturbed", steps, events, on_gpus)
    calm = final_losses(folder / "calm", steps, 0, on_gpus=False)
    assert losses == pytest.approx(calm, abs=0.03) and max(calm) < math.log(WIDTH) - 0.5
    return f"{losses[0]:.4f} after {events} events in {steps} steps, {calm[0]:.4f} without"


def test_a_run_outlives_random_events(tmp_path, record_property):
    record_property("loss", soak(tmp_path, record_property, int(EVENTS or 14), on_gpus=False))


@pytest.mark.gpu_only
@pytest.mark.nvidia
@pytest.mark.skipif(not EVENTS, reason="takes minutes; set SCAPE_SOAK_EVENTS")
def test_a_run_on_gpus_outlives_random_events(tmp_path, record_property, device_type, capfd):
    need_gpus(HOSTS)
    with lost_peers.expected(capfd):
        record_property("loss", soak(tmp_path, record_property, int(EVENTS), on_gpus=True))
