# SPDX-License-Identifier: Apache-2.0
"""scape.Checkpoints under Membership, where each replica has a folder of its own."""

import signal
import time
import zlib

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from fleet import loss_of, network, schedule_of, until, weights_of
from scape.integrations.torchft import Membership
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


def train(replica, log, *, folder, **membership):
    torch.manual_seed(replica.number)
    model, ranks, options = network(), dist.get_world_size(), {}
    if ranks > 1:
        fully_shard(model, mesh=init_device_mesh("cpu", (ranks,)))
        options["process_group"] = dist.new_group([dist.get_rank()], use_local_synchronization=True)
    options.update(recipe="recommended", ramp_steps=2, damping=2)
    optimizer = scape.SparseAdamW(model.parameters(), 1e-2, model=model, **options)
    schedule = schedule_of(optimizer)
    state = {"model": model, "optimizer": optimizer, "schedule": schedule}
    checkpoints = scape.Checkpoints(folder, state)
    log(event="loaded", step=checkpoints.load())
    member = Membership(optimizer, state=[schedule], **membership)
    for step in member.steps(replica.steps):
        with member.attempt():
            loss_of(
                model, step, member.rank * ranks + dist.get_rank(), member.size * ranks
            ).backward()
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            weights = zlib.crc32(weights_of(model).numpy().tobytes())
            place = {"rank": member.rank, "size": member.size}
            log(event="step", step=step, weights=weights, schedule=schedule.last_epoch, **place)
            if step % 3 == 2:
                checkpoints.save(step + 1)
            if step % 6 == 5:
                checkpoints.wait()
                log(event="saved", step=step + 1, size=member.size)
        time.sleep(replica.pause)
    log(event="end")
    member.close()


def saved_with(replica, size):
    since = time.monotonic()

    def steps():
        assert not (errors := replica.events("error")), errors
        return [e.step for e in replica.events("saved") if e.size == size and e.time > since]

    return until(steps, f"{size} replicas have saved")[-1]


@pytest.mark.parametrize(
    "ranks", [1, pytest.param(2, marks=[pytest.mark.slow, machine.fsdp2_averages])]
)
def test_any_replica_resumes_the_run_from_its_own_folder(fleet, tmp_path, ranks):
    first, second = (fleet.start(ranks, script=train, folder=tmp_path / name) for name in "ab")
    saved_with(first, 2)
    second.send(signal.SIGKILL)
    saved_with(first, 1)
    second = fleet.start(ranks, script=train, folder=tmp_path / "b")
    fleet.together(first, second)
    step = saved_with(second, 2)
    first.send(signal.SIGKILL)
    second.send(signal.SIGKILL)
    last = fleet.start(ranks, script=train, folder=tmp_path / "b")
    fleet.together(last)
    assert last.events("step")[0].step == last.events("loaded")[0].step >= step
    assert last.events("step")[0].schedule == last.events("step")[0].step + 1
    assert not [*tmp_path.glob("*/superseded")]


def test_a_checkpoint_of_another_training_does_not_replace_the_run(fleet, tmp_path):
    other = fleet.start(steps=120, pause=0, script=train, folder=tmp_path / "other")
    assert other.outcome().event == "end"
    live = fleet.start(pause=0.5, script=train, folder=tmp_path / "live")
    fleet.together(live, steps=1)
    stranger = fleet.start(script=train, folder=tmp_path / "other")
    assert "has loaded step 120 of another training" in stranger.outcome().text
    fleet.together(live, steps=1)
    assert live.events("step")[-1].step < 120
