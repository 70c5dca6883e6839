# SPDX-License-Identifier: Apache-2.0
"""Times a GPU's matmuls alone, and beside a transfer over NCCL and through the host."""

import math
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import torch

from .._comm.communicator import Communicator
from . import transfers
from .job import Job
from .prediction import Transport

FIRST_SIDE, SIDE = 32, 8192  # of the square matrices, which double in size from the first
LONG_MATMUL = 0.02  # the seconds at which a slow device stops doubling them
BATCH = 4  # the matmuls between two events
SECONDS = 1.0  # for which the matmuls are timed, alone and beside each transport
MOST_EXCHANGES = 200


class Matmuls:
    """Multiplies 16-bit matrices on the current stream."""

    def __init__(self, job: Job, side: int) -> None:
        self._factor = torch.randn(side, side, dtype=torch.float16, device=job.device)
        self._product = torch.empty_like(self._factor)
        self._batch()  # cuBLAS loads its kernel, which may wait for the whole device.

    def _batch(self) -> float:
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        start.record()
        for _ in range(BATCH):
            torch.mm(self._factor, self._factor, out=self._product)
        end.record()
        end.synchronize()
        return float(start.elapsed_time(end)) / 1e3 / BATCH

    def seconds(self, has_ended: Callable[[], bool]) -> float:
        """Returns the mean time of a matmul until `has_ended`. The batch that outlasts that counts
        only if it is the first."""
        times = [self._batch()]
        while not has_ended():
            times.append(self._batch())
        return statistics.mean(times[:-1] or times)


def _largest_matmuls(job: Job) -> Matmuls:
    """Collective. Returns the largest matmuls that all ranks' devices finish quickly."""
    side = FIRST_SIDE
    matmuls = Matmuls(job, side)
    while side < SIDE and job.largest([matmuls.seconds(lambda: True)])[0] < LONG_MATMUL:
        side *= 2
        matmuls = Matmuls(job, side)
    return matmuls


def _beside(job: Job, matmuls: Matmuls, comm: Communicator, size: int, repeats: int) -> float:
    """Collective. Returns the seconds of a matmul while a thread and a stream exchange `size` bytes
    again and again, as a delayed step's worker does."""
    exchange, stream = transfers.all_to_all(comm, size), torch.cuda.Stream(job.device, priority=-1)

    def transfer() -> None:
        torch.cuda.set_device(job.device)
        with torch.cuda.stream(stream):
            for _ in range(repeats):
                job.progress("timing a matmul beside a transfer")
                exchange()
        stream.synchronize()

    job.largest([0])  # The ranks start together.
    with ThreadPoolExecutor(1) as thread:
        transferring = thread.submit(transfer)
        seconds = matmuls.seconds(transferring.done)
        transferring.result()
    return job.largest([seconds])[0]


def measure(job: Job, with_host: bool) -> tuple[float, float, list[Transport]]:
    """Collective. Returns the seconds of a matmul alone on this rank and on the slowest one, and
    the transports with NCCL first. All ranks multiply at once, as in a training."""
    job.progress("timing a matmul")
    matmuls, end = _largest_matmuls(job), time.monotonic() + SECONDS
    own = matmuls.seconds(lambda: time.monotonic() > end)
    (alone,) = job.largest([own])
    found = []
    for on_host in (False, True) if with_host else (False,):
        job.progress("connecting a new group")
        comm = job.new_between(on_host) if on_host else job.between
        transfers.prime_for(job, comm)
        curve = transfers.rough_curve(job, comm)
        repeats = min(math.ceil(SECONDS / curve.seconds[-1]), MOST_EXCHANGES)
        beside = _beside(job, matmuls, comm, curve.sizes[-1], repeats)
        found.append(Transport(on_host, curve, beside / alone, transfers.connections_of(comm)))
    return own, alone, found
