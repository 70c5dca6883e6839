# SPDX-License-Identifier: Apache-2.0
"""scape under PyTorch Lightning."""

from __future__ import annotations

import inspect
import math
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Callable

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.core.optimizer import LightningOptimizer, _MockOptimizer
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_info

from ..local_state import own_tensors, warn_of_rank_0
from ..optimizer import SparseOptimizer
from ..rank_files import INDEX, Location, located, with_rank_local
from ..rank_local import DDP_LIST, RankLocal
from ..state import restore_rank_local
from .checkpoint_files import CheckpointFiles
from .clipping import DeferredClipping
from .conversion import Conversion, follow_run_length, repoint, share_loss_scale
from .saving import state_to_save, wait_for_all_ranks, whole_state

__all__ = ["ScapeStrategy"]

STRATEGY_ARGUMENTS = (
    "accelerator",
    "parallel_devices",
    "cluster_environment",
    "checkpoint_io",
    "precision_plugin",
    "process_group_backend",
    "timeout",
    "start_method",
)


class ScapeStrategy(DDPStrategy):  # type: ignore[misc]
    """DDPStrategy with scape in place of DDP and AdamW.

    It converts each torch.optim.AdamW of `configure_optimizers`; an optimizer of scape's is used as
    it is. `gradient_clip_val` and `self.clip_gradients` take effect in the optimizer's step.

    Args:
        **options: keyword arguments of scape.SparseAdamW, such as `density`. `ramp_steps` defaults
            to a quarter of `total_steps`, and that to `trainer.estimated_stepping_batches`.
            `optimizer_class` may be scape.SparseAdamS. With `consolidate_checkpoints=True` the
            .ckpt file holds the optimizer's state, in place of one file per rank. DDPStrategy's
            arguments for launching, such as `timeout` and `start_method`, are passed on.
    """

    strategy_name = "scape"
    optimizers: list[Any]

    def __init__(self, **options: Any) -> None:
        launch = {name: options.pop(name) for name in STRATEGY_ARGUMENTS if name in options}
        self._conversion = Conversion(options)
        self._clippings: dict[torch.optim.Optimizer, DeferredClipping] = {}
        self._new_stems: set[str] = set()  # of rank files whose checkpoint is not written yet
        self._has_explained_files = False
        super().__init__(**launch)

    @classmethod
    def register_strategies(cls, strategy_registry: Any) -> None:
        """DDPStrategy's names keep their meaning."""

    def setup(self, trainer: Trainer) -> None:
        if trainer.state.fn == TrainerFn.FITTING:
            super().setup(trainer)
            return
        # Before evaluating, DDPStrategy broadcasts all that is not in this list.
        module = self.lightning_module
        own = self._rank_local().tensors()
        named = (*module.named_parameters(), *module.named_buffers())
        before = vars(module).get(DDP_LIST)
        setattr(module, DDP_LIST, [name for name, tensor in named if tensor in own])
        try:
            super().setup(trainer)
        finally:
            delattr(module, DDP_LIST)
            if before is not None:
                setattr(module, DDP_LIST, before)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        super().load_model_state_dict(checkpoint, strict)
        module = self.lightning_module
        if module.trainer.state.fn == TrainerFn.FITTING:
            return
        # The model's state is rank 0's, and no optimizer will restore the other ranks' own.
        states = checkpoint.get("optimizer_states", ())
        restored = [restore_rank_local(module, with_rank_local(state)) for state in states]
        if not any(restored) and self.world_size > 1:
            warn_of_rank_0(own_tensors(self._rank_local()), "an optimizer's state of as many ranks")

    def _rank_local(self) -> RankLocal:
        all_buffers = not self._conversion.option("broadcast_buffers", True)
        return RankLocal(self.lightning_module, self._conversion.rank_local, all_buffers)

    def on_train_start(self) -> None:
        """A callback such as LearningRateFinder may have changed the length of the run."""
        super().on_train_start()
        for optimizer in self._clippings:
            follow_run_length(optimizer, self._run_length)

    def configure_ddp(self) -> None:
        """Leaves the model unwrapped."""

    def setup_optimizers(self, trainer: Trainer) -> None:
        if trainer.gradient_clip_val:
            _expect_norm(trainer.gradient_clip_algorithm or "norm")
        super().setup_optimizers(trainer)
        # Estimating the run's length sets up the data loader. When resuming that has to wait until
        # the loops are restored, or a stateful loader would lose its position.
        if trainer.ckpt_path is None:
            self._convert_optimizers()

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        if not self._clippings:
            self._convert_optimizers()
        super().load_optimizer_state_dict(checkpoint)

    def _convert_optimizers(self) -> None:
        if all(isinstance(optimizer, _MockOptimizer) for optimizer in self.optimizers):
            return
        self.optimizers = [
            self._conversion(optimizer, self._run_length, model=self.lightning_module)
            for optimizer in self.optimizers
        ]
        self._clippings = {optimizer: DeferredClipping(optimizer) for optimizer in self.optimizers}
        for optimizer in self.optimizers:
            share_loss_scale(self._scaler, optimizer)
            for config in self.lr_scheduler_configs:
                repoint(config.scheduler, optimizer)
        self.precision_plugin.clip_gradients = self._clip_gradients

    @property
    def _scaler(self) -> Any:
        return getattr(self.precision_plugin, "scaler", None)

    def _run_length(self) -> int:
        steps = self.lightning_module.trainer.estimated_stepping_batches
        if not 0 <= steps < math.inf:
            raise ValueError(
                "scape: the sparsity warm-up needs the length of the run; pass "
                "Trainer(max_steps=n) or ScapeStrategy(total_steps=n), in optimizer steps"
            )
        return int(steps)

    def _clip_gradients(
        self, optimizer: Any, clip_val: float = 0.0, gradient_clip_algorithm: str = "norm"
    ) -> None:
        if clip_val > 0:
            _expect_norm(gradient_clip_algorithm)
            self._clippings[_unwrapped(optimizer)].request(clip_val)

    def gradient_norm(self, optimizer: Any) -> torch.Tensor:
        """Returns the norm of the ranks' mean gradient before clipping, estimated with a standard
        error of 3 %. Every rank calls it, in `on_before_optimizer_step`."""
        return self._clippings[_unwrapped(optimizer)].norm()

    def post_backward(self, closure_loss: torch.Tensor) -> None:
        if self._scaler is None:  # unscaling changes the gradients too
            for clipping in self._clippings.values():
                clipping.watch()

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        if isinstance(optimizer, _MockOptimizer):
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        if optimizer not in self._clippings:
            raise RuntimeError(
                f"scape: nothing averages the gradients of this {type(optimizer).__name__}; return "
                "every optimizer from configure_optimizers"
            )
        self._clippings[optimizer].check()
        result = super().optimizer_step(optimizer, closure, model, **kwargs)
        self._clippings[optimizer].warn_if_clipped_locally()
        self._clippings[optimizer].finish()
        return result

    def optimizer_state(self, optimizer: Any) -> Any:
        sparse = _unwrapped(optimizer)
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
        consolidate = self._conversion.consolidate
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

    def teardown(self) -> None:
        self.precision_plugin.__dict__.pop("clip_gradients", None)
        for clipping in self._clippings.values():
            clipping.withdraw()
        self._clippings = {}
        super().teardown()


def _path_being_saved() -> Location | None:
    """Lightning collects the optimizers' states before it tells the strategy the path. None where
    a script collects them, which may put them anywhere."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code is inspect.unwrap(Trainer.save_checkpoint).__code__:
            path: Location | None = frame.f_locals.get("filepath")
            return path
    return None


def _unwrapped(optimizer: Any) -> Any:
    return optimizer.optimizer if isinstance(optimizer, LightningOptimizer) else optimizer


def _expect_norm(algorithm: str) -> None:
    if algorithm != "norm":
        raise ValueError(
            "scape: clipping by value needs the dense mean gradient; use "
            'gradient_clip_algorithm="norm"'
        )
