# SPDX-License-Identifier: Apache-2.0
"""scape's C++ optimizer, through the interface of ranks.cpp."""

from __future__ import annotations

import ctypes
import weakref
from ctypes import POINTER, byref, c_bool, c_char_p, c_double, c_float, c_int, c_int64, c_void_p
from pathlib import Path

import torch

from .method import Method
from .rank_muon import RankMuon
from .settings import Run
from .shapes import TensorShape, shapes_of
from .store import dense_bytes
from .workload import Workload

FLUSH_LR_SCALE = 0.25  # as the manual recommends


class Config(ctypes.Structure):
    _fields_ = (
        ("rule", c_char_p),
        ("wire", c_char_p),
        ("residual", c_char_p),
        ("weights", c_void_p),
        ("gradients", c_void_p),
        ("shapes", POINTER(TensorShape)),
        ("shares", POINTER(c_double)),
        ("tensors", c_int),
        ("ranks", c_int),
        ("ramp_steps", c_int),
        ("lag", c_int),
        ("block_length", c_int),
        ("buckets", c_int),
        ("micro_batches", c_int),
        ("delay", c_int),
        ("delay_start", c_int),
        ("kill_every", c_int),
        ("damping", c_int),
        ("density", c_double),
        ("least_density", c_double),
        ("ramp_power", c_double),
        ("beta1", c_float),
        ("beta2", c_float),
        ("max_norm", c_float),
    )


def check(message: bytes | None) -> None:
    if message is not None:
        raise RuntimeError(message.decode())


class Scape(Method):
    """Raises the library's exceptions as RuntimeError."""

    def __init__(self, run: Run, workload: Workload, binary: Path) -> None:
        if run.least_density not in (0, run.density):
            raise RuntimeError("threads have no link to follow; set least_density to the density")
        self.replicas = workload.initial.to(getattr(torch, run.weights)).repeat(run.ranks, 1)
        # The replicas stay bitwise identical. Each micro-batch has a gradient of its own.
        super().__init__(self.replicas[:1], run.ranks * run.micro_batches)
        self.run = run
        self.dense_total = run.ranks * dense_bytes(len(workload.initial), run.ranks)
        self.library = ctypes.CDLL(str(binary))
        self.library.scape_ranks_create.restype = c_char_p
        self.library.scape_ranks_step.restype = c_char_p
        self.library.scape_ranks_checkpoint.restype = c_char_p
        self.library.scape_ranks_destroy.restype = None
        shapes = shapes_of(workload.module, workload.parameters)
        self.muon = RankMuon(run, workload) if run.muon else None
        for shape, is_hidden in zip(shapes, self.muon.is_hidden if self.muon else ()):
            shape.takes_updates = is_hidden
        config = Config(
            rule=run.rule.encode(),
            wire=run.wire.encode(),
            residual=run.residual.encode(),
            weights=self.replicas.data_ptr(),
            gradients=self.gradients.data_ptr(),
            shapes=(TensorShape * len(shapes))(*shapes),
            shares=(c_double * run.ranks)(*run.rank_shares) if run.shares else None,
            tensors=len(shapes),
            ranks=run.ranks,
            ramp_steps=run.ramp_steps,
            lag=run.lag,
            block_length=run.block_length,
            buckets=run.buckets,
            micro_batches=run.micro_batches,
            delay=run.delay,
            delay_start=run.delay_start,
            kill_every=run.kill_every,
            damping=run.damping,
            density=run.density,
            least_density=run.least_density,
            ramp_power=run.ramp_power,
            beta1=run.beta1,
            beta2=run.beta2,
            max_norm=run.clip,
        )
        self.team = c_void_p()
        check(self.library.scape_ranks_create(byref(config), byref(self.team)))
        weakref.finalize(self, self.library.scape_ranks_destroy, self.team)

    def step(self, step: int) -> float:
        if self.muon:
            self.muon.replace_gradients(self.gradients)
        last = c_bool(step + 1 == self.run.steps)
        flush = c_bool(self.run.flush and last.value)
        lr = c_float(self.run.lr_at(step) * (FLUSH_LR_SCALE if flush else 1))
        decay, received = c_float(self.run.weight_decay), c_int64()
        check(self.library.scape_ranks_step(self.team, lr, decay, flush, last, byref(received)))
        return received.value / self.dense_total if self.dense_total else 0.0

    def save(self, folder: Path) -> None:
        check(self.library.scape_ranks_checkpoint(self.team, bytes(folder), c_bool(False)))

    def load(self, folder: Path) -> None:
        check(self.library.scape_ranks_checkpoint(self.team, bytes(folder), c_bool(True)))
