# SPDX-License-Identifier: Apache-2.0
"""The part of ScapeStrategy that writes, finds and deletes a checkpoint's rank files."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities import rank_zero_info

from ..optimizer import SparseOptimizer
from ..rank_files import INDEX, Location, located
from .checkpoint_files import CheckpointFiles
from .saving import state_to_save, wait_for_all_ranks, whole_state


class CheckpointingStrategy(DDPStrategy):  # type: ignore[misc]
    def __init__(self, consolidate: bool | None, **launch: Any) -> None:
        self._consolidate = consolidate
        self._new_stems: set[str] = set()  # of rank files whose checkpoint is not written yet
        self._has_explained_files = False
        super().__init__(**launch)

    def optimizer_state(self, optimizer: Any) -> Any:
        sparse = unwrapped(optimizer)
        if not isinstance(sparse, SparseOptimizer):
            return super().optimizer_state(optimizer)
        wait_for_all_ranks()
        path = _path_being_saved()
        if path is None or (consolidate := self._consolidates()):
            return whole_state(sparse, self.is_global_zero)
        files = CheckpointFiles(path)
        state = state_to_save(
            sparse, files.folder, files.new_stem(), self.is_global_zero, consolidate
        )
        if INDEX in state:
            self._new_stems.add(state[INDEX]["stem"])
            if not self._has_explained_files:
                self._has_explained_files = True
                rank_zero_info(
                    f"scape: the optimizer's state is in the files {path}.*, one per rank. Copy "
                    "them with a checkpoint, or use ScapeStrategy(consolidate_checkpoints=True)"
                )
        return state

    def _consolidates(self) -> bool | None:
        """A plugin or a logger that takes the checkpoint elsewhere knows of one file only."""
        consolidate = self._consolidate
        if type(self.checkpoint_io) is not TorchCheckpointIO:
            if consolidate is False:
                raise ValueError(
                    "scape: with consolidate_checkpoints=False the ranks' files would bypass "
                    f"{type(self.checkpoint_io).__name__}; remove one of the two"
                )
            return True
        loggers = self.lightning_module.trainer.loggers
        uploads = any(getattr(logger, "_log_model", False) for logger in loggers)
        if consolidate is None and self.broadcast(uploads):  # rank 0 alone may have a logger
            return True
        return consolidate

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Location, storage_options: Any = None
    ) -> None:
        with self._removing_rank_files(filepath):
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: Location) -> None:
        with self._removing_rank_files(filepath):
            super().remove_checkpoint(filepath)

    @contextmanager
    def _removing_rank_files(self, path: Location) -> Iterator[None]:
        """Deletes the rank files to which the checkpoint does not refer any more afterwards."""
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

    def load_checkpoint(self, checkpoint_path: Location, *args: Any, **kwargs: Any) -> Any:
        checkpoint = super().load_checkpoint(checkpoint_path, *args, **kwargs)
        if states := checkpoint.get("optimizer_states"):
            checkpoint["optimizer_states"] = [located(state, checkpoint_path) for state in states]
        return checkpoint


def _path_being_saved() -> Location | None:
    """Lightning collects the optimizers' states before it tells the strategy the path. None where
    a script collects them, which may put them anywhere."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code is inspect.unwrap(Trainer.save_checkpoint).__code__:
            path: Location | None = frame.f_locals.get("filepath")
            return path
    return None


def unwrapped(optimizer: Any) -> Any:
    return optimizer.optimizer if isinstance(optimizer, LightningOptimizer) else optimizer
