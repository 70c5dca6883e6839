# SPDX-License-Identifier: Apache-2.0
"""Whatever fails, and wherever, the objects in `state` are those of the step that comes next."""

import os
import signal
import time
import zlib
from contextlib import nullcontext

import lost_peers
import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from fleet import loss_of, network, until, weights_of
from forking import need_gpus
from scape._comm import standalone
from scape._step.replica import Replica
from scape.integrations.torchft import Membership
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.optim import lr_scheduler, swa_utils

slow = pytest.mark.slow
ADAM = {"lr": 1e-3, "betas": (0.9, 0.95), "eps": 1e-3, "weight_decay": 0.01}
DELAY, OVERLAP = {"delay": 1, "delay_start": 0}, {"overlap_backward": True, "buckets": 2}
# By the step after the second replica has come. Each is met once.
FAILURES = {2: "backward", 4: "step", 6: "end of step", 8: "logging", 10: "evaluation"}
OVERFLOWS, LAST = (3, 8), 12


class Taken(list):
    def state_dict(self):
        return {"steps": [*self]}

    def load_state_dict(self, state):
        self[:] = state["steps"]


class Script:
    """The parts of an ordinary one. Without `options` it has torch's AdamW."""

    def __init__(self, options=None, scaler=scape.GradScaler, enabled=True, fsdp=False):
        torch.manual_seed(0)
        device = machine.device()
        self.model = model = network().to(device)
        self.average, self.taken = swa_utils.AveragedModel(model).to(device), Taken()
        if fsdp:
            mesh = init_device_mesh(device.type, (dist.get_world_size(),))
            fully_shard(model, mesh=mesh), fully_shard(self.average.module, mesh=mesh)
            self.average.avg_fn = lambda mean, new, _: (mean + new) / 2
            alone = dist.new_group([dist.get_rank()], use_local_synchronization=True)
            options = {**options, "process_group": alone}
        if options is None:
            self.optimizer = torch.optim.AdamW(model.parameters(), **ADAM)
        else:
            dense = {"density": 1, "wire": "float32", "model": model}
            self.optimizer = scape.SparseAdamW(model.parameters(), **dense, **ADAM, **options)
        self.scaler = scaler(device.type, 1024.0, growth_interval=10**6, enabled=enabled)
        self.cycle = lr_scheduler.OneCycleLR(self.optimizer, 1e-2, total_steps=10**4)
        self.state = [self.cycle, self.scaler, self.average, self.taken, model, self.optimizer]

    def update(self, step):
        self.scaler.update()
        self.cycle.step()
        self.optimizer.param_groups[0]["weight_decay"] *= 0.99
        self.average.update_parameters(self.model)
        self.taken.append(step)
        self.optimizer.zero_grad()

    def step(self, step, rank=0, size=1, factor=1):
        self.scaler.scale(loss_of(self.model, step, rank, size) * factor).backward()
        self.scaler.step(self.optimizer)
        self.update(step)

    def options(self):
        group = self.optimizer.param_groups[0]
        return [group["lr"], *group["betas"], group["weight_decay"]]

    def expect_at(self, step):
        assert self.taken == [*range(step)]
        assert self.cycle.last_epoch == int(self.average.n_averaged) == step

    def result(self):
        return {
            "weights": weights_of(self.model).tolist(),
            "average": weights_of(self.average).tolist(),
            "options": self.options(),
            "scaler": self.scaler.state_dict(),
        }


def undisturbed(steps, overflows=()):
    script = Script(scaler=torch.amp.GradScaler)
    for step in range(steps):
        script.step(step, factor=float("inf") if step in overflows else 1)
    return script.result()


def ends_of(*replicas, rank=0):
    def all_or_an_error():
        errors = [error for each in replicas for error in each.events("error", rank)]
        assert not errors, errors
        return all(each.events("end", rank) for each in replicas)

    until(all_or_an_error, "they end")
    return [each.outcome(rank) for each in replicas]


def steps_together(member, script, last):
    """Yields each step, and its number since there are two replicas. Before, that is -1."""
    first = None
    while True:
        done = first is not None and member.step > first + last
        changed = member.sync(done=done)
        script.expect_at(step := member.step)
        if done and not changed:
            return
        first = step if first is None and member.size == 2 else first
        time.sleep(0.1 * (first is None))
        if first is None or step <= first + last:
            yield step, -1 if first is None else step - first


def fail_everywhere(replica, log, how, outside=False, **arguments):
    script, failures = Script(**how), {**FAILURES}
    optimizer, scaler, ranks = script.optimizer, script.scaler, dist.get_world_size()
    member, end_call = Membership(optimizer, state=script.state, **arguments), Replica.end_call

    def reach(place):
        if failures.get(number) == place and failures.pop(number):
            if number in OVERFLOWS or number - 1 in OVERFLOWS:  # which has then reached all
                optimizer._replica.join()
                dist.all_reduce(torch.ones(1, device=machine.device()), group=member.group)
            if member.rank == 0:
                standalone.close(member.group)
            if place == "end of step":
                optimizer._replica.expect_working()
        if place in ("logging", "evaluation") and FAILURES.get(number) == place:
            dist.all_reduce(torch.ones(1, device=machine.device()), group=member.group)

    Replica.end_call = lambda self: (end_call(self), reach("end of step"))
    for step, number in steps_together(member, script, LAST):
        place = member.rank * ranks + dist.get_rank(), member.size * ranks
        factor = float("inf") if number in OVERFLOWS and member.rank == 1 else 0.5
        with member.attempt():
            for accumulating in optimizer.no_sync(), nullcontext():
                with accumulating:
                    scaler.scale(loss_of(script.model, step, *place) * factor).backward()
                reach("backward")
            if not optimizer.overlap_backward:
                scaler.unscale_(optimizer)
            reach("step")
            scaler.step(optimizer)
            reach("logging")
            if not outside:
                script.update(step)
            reach("evaluation")
        if outside:
            script.update(step)
    assert member.rank == 1 or not failures
    member.close()
    right = undisturbed(member.step, [member.step - LAST - 1 + number for number in OVERFLOWS])
    log(event="end", right=right, **script.result())


def expect_undisturbed(a, b, options):
    right, delay = a.right, options.get("delay", 0)
    assert (a.weights, a.average) == (b.weights, b.average)
    assert a.options == b.options == right["options"]
    assert a.scaler == b.scaler == right["scaler"]
    for name in () if delay else ("weights", "average"):  # a step moves a weight by 4e-4
        assert getattr(a, name) == pytest.approx(right[name], abs=2e-5)


@pytest.mark.parametrize(
    ("options", "outside"),
    [
        pytest.param({}, True, id="plain"),
        pytest.param(DELAY | OVERLAP, False, id="both"),
        pytest.param(DELAY, True, id="delay", marks=slow),
        pytest.param(OVERLAP, False, id="overlap", marks=slow),
    ],
)
def test_failures_at_every_place_of_the_block(fleet, options, outside):
    how = {"script": fail_everywhere, "how": {"options": options}, "outside": outside}
    expect_undisturbed(*ends_of(fleet.start(**how), fleet.start(**how)), options)


@slow
@pytest.mark.gpu_only
def test_failures_on_gpus(fleet, device_type, capfd):
    need_gpus(2)
    how = {"script": fail_everywhere, "how": {"options": DELAY}}
    with lost_peers.expected(capfd):
        expect_undisturbed(*ends_of(fleet.start(gpu=0, **how), fleet.start(gpu=1, **how)), DELAY)


def lose_a_peer(replica, log, how, during, number, folder=None, **arguments):
    script = Script(**how)
    member = Membership(script.optimizer, state=script.state, **arguments)
    saved, pending = {"model": script.model, "optimizer": script.optimizer}, None

    def lose():
        if replica.number == 1:
            os.kill(os.getpid(), number)

    class Writer(dcp.FileSystemWriter):
        def write_data(self, *args):
            lose()
            return super().write_data(*args)

    for step, together in steps_together(member, script, 4):
        with member.attempt():
            script.step(step, member.rank, member.size)
            if together not in (2, 4):
                continue
            if during == "evaluation":
                lose()
                dist.all_reduce(torch.ones(1, device=machine.device()), group=member.group)
            elif during == "consolidation":
                lose()
                script.optimizer.consolidate_state_dict()
            else:
                if pending is not None and during == "async_save":
                    pending.result()
                where = {"storage_writer": Writer(folder / f"at {together}")}
                pending = getattr(dcp, during)(saved, process_group=member.group, **where)
    if during == "async_save":
        assert pending.result() is not None
    assert member.size == 1 and script.options() == undisturbed(member.step)["options"]
    log(event="end")


@pytest.mark.parametrize(
    ("during", "number"),
    [
        ("save", signal.SIGSTOP),
        ("async_save", signal.SIGKILL),
        pytest.param("evaluation", signal.SIGSTOP, marks=slow),
        pytest.param("consolidation", signal.SIGSTOP, marks=slow),
    ],
)
def test_a_peer_is_lost_in_a_collective_of_the_script(fleet, tmp_path, during, number):
    how = {"script": lose_a_peer, "how": {"options": {}}, "during": during, "number": number}
    a, _ = (fleet.start(folder=tmp_path, **how) for _ in range(2))
    ends_of(a)
    assert (tmp_path / "at 4" / ".metadata").exists() == during.endswith("save")


@slow
@pytest.mark.gpu_only
def test_a_gpu_is_lost_in_a_save(fleet, device_type, capfd, tmp_path):
    need_gpus(2)
    how = {"script": lose_a_peer, "how": {"options": {}}, "during": "save", "folder": tmp_path}
    with lost_peers.expected(capfd):
        a, _ = (fleet.start(gpu=gpu, number=signal.SIGKILL, **how) for gpu in range(2))
        ends_of(a)
    assert (tmp_path / "at 4" / ".metadata").exists()


def train_in_epochs(replica, log, how, average=None, **arguments):
    """It logs what Fleet.together() compares."""
    script, epochs = Script(**how), Taken()
    script.state[2] = swa_utils.AveragedModel(network(average)) if average else script.average
    member = Membership(script.optimizer, state=[*script.state, epochs], **arguments)
    for epoch, total in enumerate([2, 10**4]):
        for step in member.steps(total):
            script.expect_at(step)
            assert epochs == [*range(epoch)]
            with member.attempt():
                script.step(step, member.rank, member.size)
                both = torch.cat([weights_of(script.model), weights_of(script.average)])
                state = {"weights": zlib.crc32(both.numpy()), "schedule": script.options()}
                place = {"rank": member.rank, "size": member.size, "lost": member.lost}
                log(event="step", step=step, **place, **state)
                if dist.get_rank() == 0:  # so the others do not see this failure
                    if replica.flag.value:
                        os.kill(os.getpid(), signal.SIGKILL)
                    dist.all_reduce(torch.ones(1), group=member.group)
            time.sleep(0.1)
        epochs.append(epoch)


@pytest.mark.parametrize("enabled", [True, pytest.param(False, marks=slow)])
def test_newcomers_whose_objects_differ(fleet, enabled):
    a = fleet.start(script=train_in_epochs, how={"options": {}, "enabled": enabled})
    fleet.together(a, steps=4)
    if enabled:
        misfit = fleet.start(script=train_in_epochs, how={"options": {}}, average=8)
        assert "ValueError: scape: this replica is refused: state[2]" in misfit.outcome().text
    b = fleet.start(script=train_in_epochs, how={"options": {}, "enabled": not enabled})
    fleet.together(a, b)
    assert not any(event.lost for event in a.events("step"))


@slow
def test_a_sharded_average(fleet):
    how = {"script": train_in_epochs, "how": {"options": DELAY, "fsdp": True}, "ranks": 2}
    fleet.together(a := fleet.start(**how), steps=4)
    fleet.together(a, b := fleet.start(**how))
    a.flag.value = 1
    fleet.together(b)
