# SPDX-License-Identifier: Apache-2.0
"""Sparse, quantized optimizers that replace DDP and AdamW on slow links.

`SparseAdamW`, `SparseMuon` and `SparseAdamS` replace DistributedDataParallel and the optimizer:

    model = GPT(config)  # not wrapped
    opt = scape.SparseAdamW(model.parameters(), lr, betas, recipe="recommended", model=model)
    ...  # the training loop
    opt.deliver()

`Checkpoints` saves and resumes a run. `compare` trains your model with both optimizers on one machine.

See docs/guide.md in the repository.
"""

from ._version import __version__ as __version__  # first, since a mixed installation may not import
from . import _cpu_check  # noqa: F401 (the check must precede _core)
from ._checkpoints.folder import CheckpointError
from ._comm.communicator import PeerError
from ._compare.compare import compare
from ._compare.comparison import Comparison, Curves
from ._model.recipe import Recipe
from ._state.migrations import LoadPlanner
from .amp import GradScaler
from .checkpoints import Checkpoints
from .muon import SparseMuon
from .optimizer import SparseAdamS, SparseAdamW
from .options import Options

__all__ = [
    "CheckpointError",
    "Checkpoints",
    "Comparison",
    "Curves",
    "GradScaler",
    "LoadPlanner",
    "Options",
    "PeerError",
    "Recipe",
    "SparseAdamS",
    "SparseAdamW",
    "SparseMuon",
    "compare",
]
