# SPDX-License-Identifier: Apache-2.0
"""Dense training and other ways to communicate less, in PyTorch: docs/results/convergence.md."""

from __future__ import annotations

from collections.abc import Callable

from ..method import Method
from ..settings import Run
from ..workload import Workload
from .dense import Accumulate, Dense
from .diloco import DiLoCo
from .muloco import MuLoCo
from .muon import Muon
from .powersgd import PowerSgd
from .sparseloco import SparseLoCo

PEERS: dict[str, Callable[[Run, Workload], Method]] = {
    "dense": Dense,
    "muon": Muon,
    "accumulate": Accumulate,
    "powersgd": PowerSgd,
    "diloco": DiLoCo,
    "muloco": MuLoCo,
    "sparseloco": SparseLoCo,
}
