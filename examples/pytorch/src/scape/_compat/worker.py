# SPDX-License-Identifier: Apache-2.0
"""The workers of 0.4, whose jobs read one tensor or none. Today's step gives them several."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Union

import torch

from .._step import worker
from .._step.worker import Job, Worker

_Reads = Union[torch.Tensor, Sequence[torch.Tensor], None]


def _listed(reads: _Reads) -> Sequence[torch.Tensor]:
    return [] if reads is None else [reads] if isinstance(reads, torch.Tensor) else reads


class StreamWorker(worker.StreamWorker):
    def __init__(self, device: torch.device) -> None:
        if device.index is None:
            device = torch.device(device.type, torch.cuda.current_device())
        super().__init__(device, waits_for_peers=True)  # which is safe for any job

    def submit(self, job: Job, reads: _Reads = None) -> None:
        worker.expect_no_capture(self._device)
        super().submit(job, _listed(reads))


class ThreadWorker(worker.ThreadWorker):
    def submit(self, job: Job, reads: _Reads = None) -> None:
        super().submit(job, _listed(reads))


def worker_beside(device: torch.device) -> Worker:
    return StreamWorker(device) if device.type == "cuda" else ThreadWorker()
