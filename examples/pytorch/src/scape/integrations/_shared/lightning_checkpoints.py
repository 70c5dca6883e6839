# SPDX-License-Identifier: Apache-2.0
"""The part of ScapeStrategy that saves, finds and deletes checkpoints, and stops for a SIGTERM.

During fit(), the optimizers' states go to a folder beside the .ckpt file. Scripts copy that file
alone, so the end of fit() moves the states into it.
"""

import inspect
import io
import signal
import threading
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_warn
from lightning.pytorch.utilities.exceptions import SIGTERMException

from ..._framework_checkpoints import (
    ELSEWHERE,
    FrameworkCheckpoints,
    Layout,
    Opened,
    expect_state,
    is_elsewhere,
)
from ..._frameworks import rank_files, replica_ranks, stop_requested, training_of
from ...optimizer import SparseOptimizer
from .saving import expect_consolidation, file_of, meet, overriding, whole_state

SUFFIX = ".scape"
# Gathering more than this on rank 0 causes a warning. It takes about a minute at 1 Gbit/s.
LARGE_STATE_BYTES = 8 << 30
_REST = "rest.ckpt"  # This has all but the weights and the optimizers.


class CheckpointingStrategy(DDPStrategy):  # type: ignore[misc]
    _checkpoints: FrameworkCheckpoints  # Each process makes its own, since spawn pickles this.

    def __init__(self, consolidate: bool | None, **launch: Any) -> None:
        self._consolidate, self._is_training = consolidate, False
        self._opened: Opened | None = None  # the checkpoint that Lightning is loading
        self._incomplete: set[Path] = set()  # the files of this fit() that lack the optimizers
        super().__init__(**launch)

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    @property
    def _sparse(self) -> list[SparseOptimizer]:
        return [
            each for each in map(unwrapped, self.optimizers) if isinstance(each, SparseOptimizer)
        ]

    def setup_environment(self) -> None:
        super().setup_environment()
        if not hasattr(self, "_checkpoints"):
            self._checkpoints = FrameworkCheckpoints()
        self._trainer._checkpoint_connector.resume_start = self._resume_start

    def on_train_start(self) -> None:
        """Replaces Lightning's handling of SIGTERM, which broadcasts a flag in every batch."""
        super().on_train_start()
        self._is_training, self._opened, trainer = True, None, self._trainer
        self._checkpoints.follow(self._sparse)
        if self._sparse and self.world_size > 1:
            if threading.current_thread() is threading.main_thread():
                own = trainer._signal_connector._original_handlers.get(signal.SIGTERM)
                signal.signal(signal.SIGTERM, own or signal.SIG_DFL)
            stop_requested(self._sparse[-1])  # This begins to catch the signal.
            trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = self._exit_if_stopped

    def _exit_if_stopped(self) -> None:
        if not stop_requested(self._sparse[-1]):
            return
        trainer = self._trainer
        if isinstance(saver := trainer.checkpoint_callback, ModelCheckpoint):
            if (link := Path(saver.last_model_path)).is_symlink():
                link.unlink(missing_ok=True)
            with overriding(saver, save_last=True, save_weights_only=False):
                saver._save_last_checkpoint(trainer, saver._monitor_candidates(trainer))
            path = saver.last_model_path
        else:
            trainer.save_checkpoint(path := f"{trainer.default_root_dir}/last.ckpt")
        trainer._signal_connector.received_sigterm = True
        self._checkpoints.exit(path, SIGTERMException)

    def on_train_end(self) -> None:
        super().on_train_end()
        checkpoints, files, self._incomplete = self._checkpoints, self._incomplete, set()
        self._is_training = False
        if files:
            checkpoints.finish()
            if self._consolidate is None:
                checkpoints.together(lambda: self._complete(files))

    def _complete(self, files: set[Path]) -> None:
        """Puts the optimizers' states into those files of which this site has all parts."""
        sites = self._checkpoints.sites
        for file in files if sites.is_first else ():
            if file.is_file() and (states := self._checkpoints.whole_optimizers(_folder_of(file))):
                content = self.checkpoint_io.load_checkpoint(file, weights_only=False)
                self.checkpoint_io.save_checkpoint({**content, "optimizer_states": states}, file)
                if len(sites.ranks) == 1:  # Otherwise a site that loses its disk needs the folder.
                    self._checkpoints.remove(_folder_of(file))

    def teardown(self) -> None:
        if self.lightning_module is not None:
            vars(self._trainer.fit_loop.epoch_loop).pop("_broadcast_sigterm_tensor", None)
            vars(self._trainer._checkpoint_connector).pop("resume_start", None)
        self._is_training, self._opened = False, None
        super().teardown()

    def optimizer_state(self, optimizer: Any) -> Any:
        sparse = unwrapped(optimizer)
        if not isinstance(sparse, SparseOptimizer):
            return super().optimizer_state(optimizer)
        if sparse in self._sparse and self._saves_in_background(_path_being_saved()):
            return ELSEWHERE
        # Check all optimizers first, so that none is gathered in vain.
        expect_consolidation([*dict.fromkeys([sparse, *self._sparse])], self.is_global_zero)
        self._warn_if_large(sparse)
        return whole_state(sparse, self.is_global_zero)

    def _saves_in_background(self, path: rank_files.Location | None) -> bool:
        """Plugins, loggers and a script after fit() take the .ckpt file alone, and at once."""
        is_local = path is not None and not rank_files.is_url(path)
        if self._consolidate or not is_local or type(self.checkpoint_io) is not TorchCheckpointIO:
            return False
        is_uploaded = any(getattr(each, "_log_model", False) for each in self._trainer.loggers)
        return self._consolidate is False or (self._is_training and not is_uploaded)

    def _warn_if_large(self, optimizer: SparseOptimizer) -> None:
        saves_mean = training_of(optimizer).options.save_mean_residual
        gathered = optimizer.memory()["residual"] * (
            1 if saves_mean else len(replica_ranks(optimizer))
        )
        if self._consolidate is None and gathered > LARGE_STATE_BYTES:
            rank_zero_warn(
                f"scape: rank 0 gathers over {gathered >> 30} GiB for this checkpoint while the "
                "others wait, which may exceed their timeout; with "
                "ScapeStrategy(consolidate_checkpoints=False) each rank writes its own file"
            )

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: rank_files.Location, storage_options: Any = None
    ) -> None:
        file, checkpoints = Path(filepath).absolute(), self._checkpoints
        if not any(map(is_elsewhere, checkpoint.get("optimizer_states", ()))):
            super().save_checkpoint(checkpoint, filepath, storage_options)
            checkpoints.remove(_folder_of(file))
            return
        if not checkpoints.is_connected:
            meet()
        if not self._is_training:
            checkpoints.follow(self._sparse)
        # A file that is whole by itself is replaced only once the folder is complete.
        waits = not self._is_training or (file.exists() and not _folder_of(file).exists())
        with checkpoints.saving(Layout(file.parent, SUFFIX), file.name, waits):
            # A hook may have left weights out, or put averaged ones in their place.
            trained = checkpoints.trained(self.lightning_module)
            state = {"model": checkpoint["state_dict"], "trained": trained}
            rest = file_of({**checkpoint, "state_dict": None})
            checkpoints.write(self._trainer.global_step, state, {_REST: rest})
        self._incomplete.add(file)
        if checkpoints.sites.is_first:
            self.checkpoint_io.save_checkpoint(checkpoint, file, storage_options=storage_options)

    def remove_checkpoint(self, filepath: rank_files.Location) -> None:
        file, checkpoints = Path(filepath).absolute(), self._checkpoints
        super().remove_checkpoint(filepath)
        if checkpoints.is_connected and _folder_of(file).exists():
            if checkpoints.sites.is_first:
                file.unlink(missing_ok=True)
            checkpoints.discard([file.name])

    def _resume_start(self, path: Any = None, weights_only: bool | None = None) -> None:
        connector, self._opened = self._trainer._checkpoint_connector, None
        if path or self._trainer.state.fn == TrainerFn.FITTING:
            path = self._find(path, weights_only)
        type(connector).resume_start(connector, path, weights_only=weights_only)

    def _find(self, wanted: Any, weights_only: bool | None) -> Any:
        """Collective. Returns the checkpoint to load, which a site may lack. In place of one that
        a kill has left incomplete, fit() takes the run's newest, if there is one."""
        trainer, checkpoints = self._trainer, self._checkpoints
        own = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        place = wanted or f"{own}/last.ckpt"
        file = Path("last.ckpt" if rank_files.is_url(place) else place).resolve()
        name = file.name if wanted and _folder_of(file).exists() else ""
        if not (names := {*checkpoints.meet(Layout(file.parent, SUFFIX), name)} - {""}):
            return wanted
        opened = checkpoints.open(names, or_newest=trainer.state.fn == TrainerFn.FITTING)
        if opened is None or opened.is_newest:
            # The kill may have come while a file that is whole by itself was to be replaced.
            load = self.checkpoint_io.load_checkpoint
            content = load(file, weights_only=weights_only) if name and file.exists() else {}
            is_whole = content and not any(map(is_elsewhere, content.get("optimizer_states", ())))
            if all(checkpoints.meet(Layout(file.parent, SUFFIX), bool(is_whole))):
                return wanted
        self._opened = opened
        return opened and str(file.with_name(opened.name))

    def load_checkpoint(
        self, checkpoint_path: rank_files.Location, weights_only: bool | None = None
    ) -> Any:
        if (opened := self._opened) is not None:
            rest = io.BytesIO(opened.files()[_REST])
            checkpoint = torch.load(rest, "cpu", weights_only=weights_only)
            return {**checkpoint, "state_dict": opened.value("model")}
        checkpoint = super().load_checkpoint(checkpoint_path, weights_only=weights_only)
        if states := checkpoint.get("optimizer_states"):
            checkpoint["optimizer_states"] = [
                rank_files.located(state, checkpoint_path) for state in states
            ]
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Lightning has loaded the weights that were saved with the optimizers, as the script's
        hooks have left them."""
        if (opened := self._opened) is None:
            for state in checkpoint["optimizer_states"]:
                expect_state(state, _folder_of(Path(self._trainer.ckpt_path)).name)
            super().load_optimizer_state_dict(checkpoint)
            return
        self._opened = None
        self._checkpoints.follow(self._sparse)
        self._checkpoints.restore(opened, {})


def _folder_of(file: Path) -> Path:
    return Layout(file.parent, SUFFIX).folder_of(file.name)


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
