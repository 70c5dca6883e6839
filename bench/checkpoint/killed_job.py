# SPDX-License-Identifier: Apache-2.0
"""The training that kills.py runs under torchrun: killed_job.py SITE STEPS.

It appends a line to SITE.log for each start, load and step, and keeps its checkpoints in SITE.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Iterable
from datetime import timedelta

import scape
import torch
import torch.distributed as dist
from torch import nn

SAVE_EVERY = 3


def checksum(tensors: Iterable[torch.Tensor]) -> int:
    return zlib.crc32(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors))


def train(site: str, steps: int) -> None:
    def log(*words: object) -> None:
        with open(f"{site}.log", "a", encoding="utf-8") as file:
            file.write(" ".join(map(str, words)) + "\n")

    log("started", os.getpid())
    torch.set_num_threads(1)
    dist.init_process_group("gloo", timeout=timedelta(seconds=20))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 2048), nn.GELU(), nn.Linear(2048, 64))
    optimizer = scape.SparseAdamW(model.parameters(), recipe="recommended", model=model)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    data = torch.Generator().manual_seed(dist.get_rank())
    state = {"model": model, "optimizer": optimizer, "schedule": schedule, "data": data}
    checkpoints = scape.Checkpoints(site, state)
    try:
        log("loaded", first := checkpoints.load())
        for step in range(first, steps):
            x = torch.randn(32, 64, generator=data)
            (model(x) - x.flip(1)).square().mean().backward()
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            log("step", step, checksum(model.parameters()))
            if (step + 1) % SAVE_EVERY == 0:
                checkpoints.save(step + 1)
                log("saved", step + 1)
        checkpoints.wait()
    except (scape.CheckpointError, ValueError) as error:
        log("refused", error)
        raise
    optimizer.deliver()
    entries = optimizer.adamw_state_dict()["state"].values()
    log("moments", checksum(entry[name] for entry in entries for name in ("exp_avg", "exp_avg_sq")))
    dist.destroy_process_group()


if __name__ == "__main__":
    train(sys.argv[1], int(sys.argv[2]))
