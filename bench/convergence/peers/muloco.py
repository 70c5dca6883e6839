# SPDX-License-Identifier: Apache-2.0
"""MuLoCo (arXiv 2505.23725): DiLoCo with Muon as the inner optimizer, and with error feedback."""

from __future__ import annotations

import torch

from ..settings import Run
from ..workload import Workload
from .diloco import DiLoCo, Message, e3m0
from .muon import LocalMuon


class MuLoCo(DiLoCo):
    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.inner = LocalMuon(run, self.weights, self.gradients, workload)
        self.residual = torch.zeros_like(self.weights)

    def message(self) -> Message:
        if self.run.bits == 32:
            return super().message()
        self.residual.mul_(self.run.error_decay).add_(self.shared - self.weights)
        sent = e3m0(self.residual)
        self.residual -= sent
        return (sent,)
