# SPDX-License-Identifier: Apache-2.0
"""The program of one rank, which processes.py starts. It runs until its parent kills it."""

import gc
import itertools
import json
import logging
import os
import pickle
import signal
import sys
import threading
import traceback
from multiprocessing.connection import Connection
from pathlib import Path

import torch
import torch.distributed as dist

from .._comm.notices import log
from .job import METHODS, Job
from .training import train


def _load(folder: Path) -> Job:
    """Each run loads its own copy, so that no run has changed what the functions capture."""
    job: Job = pickle.loads((folder / "job").read_bytes())
    return job


def _work(folder: Path, rank: int, ranks: int, parent: Connection) -> None:
    log.setLevel(logging.WARNING)  # scape's notices would repeat in each run's progress line
    job = _load(folder)
    if job.device.type == "cuda":
        torch.cuda.set_device(job.device.index or 0)
    store = dist.FileStore(str(folder / "store"), ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    runs = itertools.product(range(job.seeds), METHODS)
    del job
    for seed, method in runs:
        for record in train(_load(folder), method, seed):
            parent.send_bytes(json.dumps({"result": record}).encode())
        gc.collect()  # the next run needs this one's memory


def _end_with_parent(parent: Connection) -> None:
    """The parent never writes, so the connection is readable only once the parent has died."""
    parent.poll(None)
    os.killpg(0, signal.SIGKILL)


def main() -> None:
    rank, ranks, descriptor = map(int, sys.argv[2:])
    parent = Connection(descriptor)
    watch = threading.Thread(target=_end_with_parent, args=[parent], daemon=True)
    watch.start()
    try:
        _work(Path(sys.argv[1]), rank, ranks, parent)
    except BaseException as error:  # noqa: BLE001 (the parent raises it)
        kinds = [kind.__name__ for kind in type(error).__mro__]
        report = {"kinds": kinds, "error": str(error), "traceback": traceback.format_exc()}
        parent.send_bytes(json.dumps(report).encode())
        watch.join()  # freeing the failed run could close connections, and make the peers raise
    watch.join()


if __name__ == "__main__":
    main()
