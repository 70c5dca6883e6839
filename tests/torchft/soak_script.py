# SPDX-License-Identifier: Apache-2.0
"""An ordinary training script, with a log of each step and the faults that a test may ask for."""

import enum
import logging
import os
import signal
import time
import zlib

import long_link
import machine
import scape
import torch
import torch.distributed as dist
from fleet import WIDTH, network, weights_of
from scape.integrations.torchft import Membership
from torch.optim import lr_scheduler, swa_utils

BATCH, EVALUATE_EVERY, SAVE_EVERY = 120, 7, 11
MICRO_BATCHES = 10
SLOW_STEPS_PER_TIMEOUT = 20
DAMPING = int(os.environ.get("SCAPE_SOAK_DAMPING", "8"))
TRANSPORT = "host" if os.environ.get("SCAPE_SOAK_BACKEND") == "host" else None
_TEACHER = torch.randn(2, WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / 2


class Fault(enum.IntEnum):
    """The values of a replica's flag."""

    NAN = 1
    DIE_BEFORE_STEP = 2
    DIE_IN_EVALUATION = 3
    DIE_IN_CHECKPOINT = 4


class Progress:
    """`origin` is the replica that has begun the run."""

    def __init__(self, origin):
        self.origin, self.samples = origin, 0

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def batch_of(seed, rows=BATCH):
    """Returns inputs, and labels that a fixed network samples."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(rows, WIDTH, generator=generator)
    chances = ((x @ _TEACHER[0]).tanh() @ _TEACHER[1]).softmax(1)
    y = chances.multinomial(1, generator=generator)[:, 0]
    return x.to(machine.device()), y.to(machine.device())


def loss_of(model, batch, part=0, parts=1):
    x, y = (each.chunk(parts)[part] for each in batch)
    return torch.nn.functional.cross_entropy(model(x), y)


def schedule_of(optimizer, steps):
    """It raises after one step too many."""
    return lr_scheduler.OneCycleLR(optimizer, 2e-2, total_steps=steps, cycle_momentum=False)


def _checksum(model):
    return zlib.crc32(weights_of(model).numpy().tobytes())


def train(replica, log, *, checkpoint, fast_until, **membership):
    """Steps are slow from `fast_until.value` on, so that the run outlasts the test's events."""
    style = f"%(asctime)s replica {replica.number}: %(message)s"
    logging.basicConfig(format=style, force=True)
    logging.getLogger("scape").setLevel(logging.INFO)
    long_link.spread_messages(connections=6)
    torch.manual_seed(0)
    device = machine.device()
    model = network(48).to(device)
    sparse = {"damping": DAMPING, "delay": 1, "density": 0.25, "overlap_backward": True}
    sparse["transport"] = TRANSPORT
    if not DAMPING:
        sparse["ramp_steps"] = 10
    optimizer = scape.SparseAdamW(model.parameters(), model=model, max_grad_norm=1.0, **sparse)
    schedule = schedule_of(optimizer, replica.steps)
    scaler = scape.GradScaler(device.type, growth_interval=25)
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    progress, is_slow = Progress(replica.number), replica.number % 2 == 1
    # Every other replica reports a third of the speed. Real times would depend on the load.
    optimizer._replica.pace.stopwatch.seconds = lambda: 3.0 if is_slow else 1.0
    state = [schedule, scaler, average, progress]
    everything = [model, optimizer, *state]
    if checkpoint.exists():
        for each, saved in zip(everything, torch.load(checkpoint, "cpu")):
            each.load_state_dict(saved)

    def die_at(fault):
        if replica.flag.value == fault:
            os.kill(os.getpid(), signal.SIGKILL)

    def save():
        die_at(Fault.DIE_IN_CHECKPOINT)
        optimizer.consolidate_state_dict()
        if member.rank == 0:
            temporary = checkpoint.with_suffix(f".{replica.number}")
            torch.save([each.state_dict() for each in everything], temporary)
            temporary.rename(checkpoint)

    @torch.no_grad()
    def evaluate():
        die_at(Fault.DIE_IN_EVALUATION)
        loss = loss_of(average, batch_of(-1), member.rank, member.size)
        dist.all_reduce(loss, group=member.group)

    def backward(step):
        """Returns the indices of the micro-batches that this replica has computed."""
        batch, indices, is_sick = batch_of(step), [], replica.flag.value == Fault.NAN
        for i in optimizer.micro_batches(MICRO_BATCHES):
            loss = loss_of(model, batch, i, MICRO_BATCHES)
            scaler.scale(loss * (torch.nan if is_sick else 1)).backward()
            indices.append(i)
        return indices

    def describe():
        return {
            "step": member.step,
            "lr": optimizer.param_groups[0]["lr"],
            "counts": [schedule.last_epoch, int(average.n_averaged), progress.samples // BATCH],
            "origin": progress.origin,
            "shared": [_checksum(model), _checksum(average), scaler.state_dict()],
        }

    member = Membership(optimizer, state=state, **membership)
    signal.signal(signal.SIGTERM, lambda *_: member.leave())
    log(event="started")
    group = None
    for step in member.steps(replica.steps):
        time.sleep(membership["timeout"] / SLOW_STEPS_PER_TIMEOUT * (step >= fast_until.value))
        with member.attempt():
            if group != (group := member.group.group_name):
                formed = torch.tensor([time.monotonic_ns()], device=device)
                dist.broadcast(formed, group=member.group, group_src=0)
            before = describe()
            work = {"micro_batches": backward(step), "is_slow": is_slow}
            die_at(Fault.DIE_BEFORE_STEP)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            schedule.step()
            average.update_parameters(model)
            progress.samples += BATCH
            place = {"group": int(formed), "rank": member.rank, "size": member.size}
            log(event="step", **place, **before, **work)
            if step % EVALUATE_EVERY == 0:
                evaluate()
            if step % SAVE_EVERY == 0:
                save()
    if member.group is not None:
        save()
    losses = [loss_of(each, batch_of(-1, rows=4000)).item() for each in (model, average)]
    log(event="end", left=member.left, losses=losses, **describe())
    member.close()
