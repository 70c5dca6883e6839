# SPDX-License-Identifier: Apache-2.0
"""The part of ScapeStrategy that writes, finds and deletes a checkpoint's rank files."""

import inspect
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities import rank_zero_warn

from ..._frameworks import rank_files, replica_ranks, training_of
from ...optimizer import SparseOptimizer
from .checkpoint_files import CheckpointFiles
from .saving import _expect_saveable, state_to_save, whole_state

# Gathering more than this on rank 0 causes a warning. It takes about a minute at 1 Gbit/s.
LARGE_STATE_BYTES = 8 << 30


class CheckpointingStrategy(DDPStrategy):  # type: ignore[misc]
    def __init__(self, consolidate: bool | None, **launch: Any) -> None:
        self._consolidate = consolidate
        # The stems of rank files that are written while their checkpoint file is not yet.
        self._new_stems: set[str] = set()
        super().__init__(**launch)

    def optimizer_state(self, optimizer: Any) -> Any:
        sparse = unwrapped(optimizer)
        if not isinstance(sparse, SparseOptimizer):
            return super().optimizer_state(optimizer)
        path = _path_being_saved()
        # Check all optimizers first. Otherwise the first one's rank files would be left behind if
        # the second one cannot be saved.
        every = dict.fromkeys([sparse, *map(unwrapped, self.optimizers)])
        own = [other for other in every if isinstance(other, SparseOptimizer)]
        _expect_saveable(own, None, self.is_global_zero, not path or self._consolidate is not False)
        if path is None or self._consolidates(sparse):
            return whole_state(sparse, self.is_global_zero)
        files = CheckpointFiles(path)
        state = state_to_save(
            sparse, files.folder, files.new_stem(), writes=self.is_global_zero, consolidate=False
        )
        if rank_files.INDEX in state:
            self._new_stems.add(state[rank_files.INDEX]["stem"])
        return state

    def _consolidates(self, optimizer: SparseOptimizer) -> bool:
        """Whether to gather the state of all ranks into the .ckpt file. This is the default,
        because scripts, plugins and loggers copy that file without the rank files.
        """
        if self._consolidate is False and type(self.checkpoint_io) is not TorchCheckpointIO:
            raise ValueError(
                "scape: with consolidate_checkpoints=False the ranks' files would bypass "
                f"{type(self.checkpoint_io).__name__}; remove one of the two"
            )
        saves_mean = training_of(optimizer).options.save_mean_residual
        gathered = optimizer.memory()["residual"] * (
            1 if saves_mean else len(replica_ranks(optimizer))
        )
        if self._consolidate is None and gathered > LARGE_STATE_BYTES:
            rank_zero_warn(
                f"scape: rank 0 gathers over {gathered >> 30} GiB for each checkpoint while the "
                "others wait, which may exceed their timeout; with "
                "ScapeStrategy(consolidate_checkpoints=False) each rank writes its own file"
            )
        return self._consolidate is not False

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: rank_files.Location, storage_options: Any = None
    ) -> None:
        with self._removing_rank_files(filepath):
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: rank_files.Location) -> None:
        with self._removing_rank_files(filepath):
            super().remove_checkpoint(filepath)

    @contextmanager
    def _removing_rank_files(self, path: rank_files.Location) -> Iterator[None]:
        """Wraps the saving or removal of a checkpoint, and then deletes its orphaned rank files."""
        new, self._new_stems = self._new_stems, set()
        if not (self.is_global_zero and type(self.checkpoint_io) is TorchCheckpointIO):
            yield
            return
        files = CheckpointFiles(path)
        earlier = files.stems_in_use()
        try:
            yield
        finally:
            files.remove_unused(earlier | new)

    def load_checkpoint(
        self, checkpoint_path: rank_files.Location, *args: Any, **kwargs: Any
    ) -> Any:
        checkpoint = super().load_checkpoint(checkpoint_path, *args, **kwargs)
        if states := checkpoint.get("optimizer_states"):
            checkpoint["optimizer_states"] = [
                rank_files.located(state, checkpoint_path) for state in states
            ]
        return checkpoint


def _path_being_saved() -> rank_files.Location | None:
    """Finds the path of the running `Trainer.save_checkpoint` call on the stack, because Lightning
    collects the optimizers' states before it tells the strategy the path. Returns None if the
    script collects the states itself.
    """
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code is inspect.unwrap(Trainer.save_checkpoint).__code__:
            path: rank_files.Location | None = frame.f_locals.get("filepath")
            return path
    return None


def unwrapped(optimizer: Any) -> Any:
    return optimizer.optimizer if isinstance(optimizer, LightningOptimizer) else optimizer
