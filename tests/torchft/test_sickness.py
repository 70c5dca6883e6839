# SPDX-License-Identifier: Apache-2.0
"""Replicas whose gradients are not finite."""

import logging
import math
import signal
import time
import zlib

import lost_peers
import machine
import pytest
import scape
import torch
import torch.distributed as dist
from fleet import Fleet, Lighthouse, loss_of, network, weights_of
from forking import need_gpus
from scape.integrations.torchft import Membership

DELAYED = {"delay": 1, "delay_start": 2, "overlap_backward": True}


def script(replica, log, options=(), scaled=False, parts=None, **membership):
    """With its flag set, the replica's last rank has a NaN loss."""
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: log(event="warning", text=record.getMessage())
    logging.getLogger("scape").addHandler(handler)
    torch.manual_seed(replica.number)
    model, world = network().to(machine.device()), dist.group.WORLD
    options, own = {"density": 0.25, "ramp_steps": 0, **dict(options)}, model
    if parts:
        options["process_group"] = dist.new_group([world.rank()], use_local_synchronization=True)
    if parts == "stages":
        options.update(pipeline_group=world, tied={world: model[0]})
    elif parts == "experts":
        experts = scape.SparseAdamW(model[2].parameters(), split={world: model[2]}, **options)
        options.update(also_steps=experts, process_group=None)
        own = model[0]
    optimizer = scape.SparseAdamW(own.parameters(), model=model, **options)
    scaler = scape.GradScaler(machine.device().type, 1024.0, growth_interval=10**9, enabled=scaled)
    member = Membership(optimizer, state=[scaler], **membership)
    for step in member.steps(replica.steps):
        with member.attempt():
            loss = loss_of(model, step, member.rank, member.size)
            if replica.flag.value and world.rank() == world.size() - 1:
                loss = loss + math.nan * model[2].bias.sum()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            log(
                event="step",
                step=step,
                rank=member.rank,
                size=member.size,
                lost=member.lost,
                weights=zlib.crc32(weights_of(model).numpy().tobytes()),
                schedule=scaler.get_scale(),
                skipped=optimizer.report()["skipped_steps"],
            )
        time.sleep(0.1)


@pytest.mark.parametrize(
    "how",
    [
        pytest.param({"scaled": True, "options": DELAYED}, id="scaled, delayed"),
        pytest.param({"ranks": 2, "parts": "experts"}, id="experts", marks=pytest.mark.slow),
        pytest.param({"ranks": 2, "parts": "stages"}, id="stages", marks=pytest.mark.slow),
        pytest.param(
            {"ranks": 2, "scaled": True, "options": {"ranks_per_node": 2}},
            id="scaled nodes",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_sick_replica_is_named_and_dropped_and_a_sick_run_stops(fleet, how):
    sick, sound = (fleet.start(script=script, **how) for _ in range(2))
    fleet.together(sick, sound)
    sick.flag.value, ranks = 1, range(how.get("ranks", 1))
    for rank in ranks:
        assert "RuntimeError: scape: this replica is dropped: its gra" in sick.outcome(rank).text
    fleet.together(sound)
    first, *_, last = sound.events("step")
    assert last.schedule == first.schedule and last.lost == [] and 6 < last.skipped <= 12
    assert any("@127.0.0.1 is dropped" in each.text for each in sound.events("warning"))
    sound.flag.value = 1
    for rank in ranks:
        assert "RuntimeError: scape: the run stops" in sound.outcome(rank).text


@pytest.mark.slow
def test_weights_that_are_damaged_in_the_last_step_are_repaired(tmp_path):
    def damage(replica, member):
        if member.step == 2 and member.rank == 0 and not replica.flag.value:
            replica.flag.value = 1
            member._optimizer.param_groups[0]["params"][0].data[0] = math.nan

    with Lighthouse(min_replicas=2) as lighthouse, Fleet(lighthouse, tmp_path) as fleet:
        replicas = [fleet.start(steps=3, before_step=damage) for _ in range(2)]
        first, second = (replica.outcome().weights for replica in replicas)
    assert first == second and all(map(math.isfinite, first))


@pytest.mark.gpu_only
@pytest.mark.parametrize("parts", [None, "stages", "experts"])
def test_a_gpu_is_dropped_and_split_replicas_are_killed(fleet, device_type, capfd, parts):
    ranks = 2 if parts else 1
    need_gpus(2 * ranks)
    with lost_peers.expected(capfd):
        victim, sound = (fleet.start(ranks, i * ranks, script=script, parts=parts) for i in (0, 1))
        fleet.together(victim, sound)
        if parts:
            victim.send(signal.SIGKILL)
        else:
            victim.flag.value = 1
            assert "this replica is dropped" in victim.outcome().text
        fleet.together(sound)
