# SPDX-License-Identifier: Apache-2.0
"""Starts ranks that share the first GPU, in a gloo group on loopback.

The starting process does not import torch, which would delay the ranks by seconds.
"""

from __future__ import annotations

import importlib
import multiprocessing
import os
import sys
import tempfile
import threading
from collections.abc import Callable
from multiprocessing.connection import wait


def _end_with_parent() -> None:
    if parent := multiprocessing.parent_process():
        parent.join()
        os._exit(1)


def _run_rank(module: str, job: object, rank: int, ranks: int, store: str) -> None:
    threading.Thread(target=_end_with_parent, daemon=True).start()
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # The host only launches and copies.
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "32")  # see docs/transports.md
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    import torch
    import torch.distributed as dist

    if not torch.cuda.is_available():
        sys.exit("torch finds no GPU")
    work = importlib.import_module(f"{__package__}.{module}").work
    torch.cuda.set_device(0)
    dist.init_process_group("gloo", store=dist.FileStore(store, ranks), rank=rank, world_size=ranks)
    work(job)
    dist.barrier()
    dist.destroy_process_group()


def run_ranks(
    module: str, job: object, ranks: int, meanwhile: Callable[[], object] = lambda: None
) -> None:
    """Calls `work(job)` of this package's `module` on each rank, and `meanwhile()` here.

    As soon as a rank fails, it kills the others and exits with status 1.
    """
    spawn = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="scape-ranks-") as folder:
        running = {}
        try:
            for rank in range(ranks):
                arguments = module, job, rank, ranks, f"{folder}/store"
                process = spawn.Process(target=_run_rank, args=arguments, name=f"rank {rank}")
                process.start()
                running[process.sentinel] = process
            meanwhile()
            while running:
                for sentinel in running.keys() & wait(list(running)):
                    process = running.pop(sentinel)
                    process.join()
                    if process.exitcode != 0:
                        sys.exit(f"FAILED: {process.name} ended with status {process.exitcode}")
        finally:
            for process in running.values():
                process.kill()
                process.join()
