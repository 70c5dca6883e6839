# SPDX-License-Identifier: Apache-2.0
"""scape under PyTorch Lightning."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import Any, Callable, TypedDict

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import StochasticWeightAveraging, ThroughputMonitor
from lightning.pytorch.core.optimizer import _MockOptimizer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.model_helpers import is_overridden
from typing_extensions import Unpack

from .. import _frameworks
from .._frameworks import RankLocal, own_tensors, rank_files, restore_rank_local, warn_of_rank_0
from .._torch.internals import DDP_LIST
from ..optimizer import SparseOptimizer
from ..options import Options
from ._shared.clipping import DeferredClipping
from ._shared.conversion import Conversion, follow_run_length, repoint, share_loss_scale
from ._shared.device_waits import warn_of_device_wait
from ._shared.lightning_checkpoints import CheckpointingStrategy, unwrapped

__all__ = ["ScapeStrategy"]


class LaunchArguments(TypedDict, total=False):
    """The arguments that go to DDPStrategy."""

    accelerator: Any
    parallel_devices: list[torch.device] | None
    cluster_environment: Any
    checkpoint_io: Any
    precision_plugin: Any
    process_group_backend: str | None
    timeout: timedelta | None
    start_method: str


class StrategyOptions(Options, LaunchArguments):
    """All arguments of ScapeStrategy."""


class ScapeStrategy(CheckpointingStrategy):
    """DDPStrategy with scape in place of DDP and AdamW.

    It converts each torch.optim.AdamW of `configure_optimizers`; an optimizer of scape's is used as
    it is. `gradient_clip_val` and `self.clip_gradients` take effect in the optimizer's step.

    Args:
        **options: keyword arguments of scape.SparseAdamW, such as `density=0.05`. Without `recipe`,
            `damping`, `ramp_steps` and `delay`, a sparse run gets the recommended recipe.
            `optimizer_class` may be scape.SparseMuon or scape.SparseAdamS.
            With `consolidate_checkpoints=True` the
            .ckpt file always holds the optimizer's state, and with False never. DDPStrategy's
            arguments for launching, such as `timeout` and `start_method`, are passed on.
    """

    strategy_name = "scape"
    optimizers: list[Any]

    def __init__(self, **options: Unpack[StrategyOptions]) -> None:
        own: dict[str, Any] = {**options}
        launch = {name: own.pop(name) for name in LaunchArguments.__annotations__ if name in own}
        self._conversion = Conversion(own)
        self._clippings: dict[SparseOptimizer, DeferredClipping] = {}
        # The optimizers that this strategy created from AdamWs, not those that the script built.
        self._converted: list[SparseOptimizer] = []
        self._is_shown = False  # whether the weights were validated or saved after the last step
        super().__init__(self._conversion.consolidate, **launch)

    @classmethod
    def register_strategies(cls, strategy_registry: Any) -> None:
        """Registers nothing, so that names such as "ddp" still select DDPStrategy."""

    def setup(self, trainer: Trainer) -> None:
        if trainer.state.fn == TrainerFn.FITTING:
            super().setup(trainer)
            return
        # Before evaluating, DDPStrategy broadcasts every tensor that is not on DDP's ignore list.
        # Put the rank-local tensors on that list for the duration of the call.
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
        if module.trainer.state.fn == TrainerFn.FITTING or self._opened is not None:
            return
        # The file's weights come from rank 0. Outside of fit() no optimizer is loaded, so each
        # rank's rank-local tensors have to be restored here.
        states = checkpoint.get("optimizer_states", ())
        restored = [
            restore_rank_local(module, rank_files.with_rank_local(state)) for state in states
        ]
        if not any(restored) and self.world_size > 1:
            warn_of_rank_0(own_tensors(self._rank_local()), "an optimizer's state of as many ranks")

    def _rank_local(self) -> RankLocal:
        all_buffers = not self._conversion.option("broadcast_buffers", True)
        return RankLocal(self.lightning_module, self._conversion.rank_local, all_buffers)

    def on_train_start(self) -> None:
        """Prepares the optimizers for the run. The run's length is read again, because a callback
        such as LearningRateFinder may have changed it.
        """
        super().on_train_start()
        callbacks = self.lightning_module.trainer.callbacks
        for optimizer in self._clippings:
            follow_run_length(optimizer, self._run_length)
            _frameworks.deliver_after_load(optimizer)
            if any(isinstance(callback, ThroughputMonitor) for callback in callbacks):
                warn_of_device_wait(optimizer, "ThroughputMonitor", "remove that callback")
        self.lightning_module.trainer.fit_loop.on_run_end = self._end_run

    def _end_run(self) -> None:
        """Applies pending weight updates before callbacks save or replace the weights in
        on_train_end. The strategy's own on_train_end would be too late, since it runs last.
        After an early stop, weights that were validated or saved stay as they are.
        """
        for optimizer in self._clippings:
            _frameworks.deliver_at_end(optimizer, keeps_weights=self._is_shown)
        loop = self.lightning_module.trainer.fit_loop
        type(loop).on_run_end(loop)

    def on_validation_start(self) -> None:
        self._is_shown = True
        super().on_validation_start()

    def save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._is_shown = True
        super().save_checkpoint(*args, **kwargs)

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
        given, module = self.optimizers, self.lightning_module
        self.optimizers = [
            self._conversion(optimizer, self._run_length, delivers=True, model=module)
            for optimizer in given
        ]
        self._converted = [optimizer for optimizer in self.optimizers if optimizer not in given]
        with_norm = self._may_ask_for_norm()
        self._clippings = {o: DeferredClipping(o, with_norm) for o in self.optimizers}
        for optimizer in self.optimizers:
            share_loss_scale(self._scaler, optimizer)
            for config in self.lr_scheduler_configs:
                repoint(config.scheduler, optimizer)
        self.precision_plugin.clip_gradients = self._clip_gradients
        self.precision_plugin._after_closure = self._after_closure
        self.precision_plugin.post_backward = self._after_backward

    def _may_ask_for_norm(self) -> bool:
        module = self.lightning_module
        hooked = (module, *module.trainer.callbacks)
        return not module.automatic_optimization or any(
            is_overridden("on_before_optimizer_step", instance) for instance in hooked
        )

    def _after_closure(self, *args: Any, **kwargs: Any) -> None:
        plugin = self.precision_plugin
        with _frameworks.in_callback("on_before_optimizer_step or a clipping hook"):
            type(plugin)._after_closure(plugin, *args, **kwargs)

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        with ExitStack() as stack:
            for optimizer in self._clippings:
                stack.enter_context(optimizer.no_sync())
            yield

    def backward(self, *args: Any, **kwargs: Any) -> Any:
        limit = self.lightning_module.trainer.gradient_clip_val
        with ExitStack() as stack:
            for clipping in self._clippings.values():
                stack.enter_context(clipping.announcing(limit))
            return super().backward(*args, **kwargs)

    def _after_backward(self, *args: Any, **kwargs: Any) -> Any:
        plugin = self.precision_plugin
        with _frameworks.in_callback("on_after_backward"):
            return type(plugin).post_backward(plugin, *args, **kwargs)

    @property
    def _scaler(self) -> Any:
        return getattr(self.precision_plugin, "scaler", None)

    def _run_length(self) -> int | None:
        steps = self.lightning_module.trainer.estimated_stepping_batches
        return int(steps) if 0 <= steps < math.inf else None

    def _clip_gradients(
        self, optimizer: Any, clip_val: float = 0.0, gradient_clip_algorithm: str = "norm"
    ) -> None:
        if clip_val > 0:
            _expect_norm(gradient_clip_algorithm)
            self._clippings[unwrapped(optimizer)].request(clip_val)

    def gradient_norm(self, optimizer: Any) -> torch.Tensor:
        """Returns the norm of the ranks' mean gradient before clipping, estimated with a standard
        error of 3 %. Every rank calls it, in `on_before_optimizer_step`."""
        return self._clippings[unwrapped(optimizer)].norm()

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
        if self.lightning_module.trainer.fit_loop._skip_backward:
            # SWA's last epoch only updates BatchNorm statistics. Take no step, because the
            # error-feedback residual would move the averaged weights.
            return closure()
        self._clippings[optimizer].check()
        result = super().optimizer_step(optimizer, closure, model, **kwargs)
        self._is_shown = False
        self._clippings[optimizer].finish()
        # Apply the last delayed weight update before Lightning validates and saves.
        if _frameworks.replica_of(optimizer).in_flight and self._is_last_step():
            optimizer.deliver()
        self._log(optimizer)
        return result

    def _log(self, optimizer: SparseOptimizer) -> None:
        """Gives the loggers the first optimizer's figures, in the steps in which Lightning logs."""
        trainer = self.lightning_module.trainer
        is_due = trainer._logger_connector.should_update_logs and self.is_global_zero
        if is_due and trainer.loggers and optimizer is next(iter(self._clippings)):
            metrics = _frameworks.metrics(optimizer)
            for logger in trainer.loggers:
                logger.log_metrics(metrics, trainer.fit_loop.epoch_loop._batches_that_stepped)

    def _is_last_step(self) -> bool:
        """Whether the current batch is the run's last. Lightning's `global_step` sums the steps of
        all optimizers, and does not include the current step yet.
        """
        trainer = self.lightning_module.trainer
        if 0 <= trainer.max_steps <= trainer.global_step + len(self._clippings):
            return True
        ends_epoch = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        averaging = (c for c in trainer.callbacks if isinstance(c, StochasticWeightAveraging))
        epochs = trainer.max_epochs, *(callback.swa_end + 1 for callback in averaging)
        return bool(ends_epoch and trainer.current_epoch + 1 in epochs)

    def teardown(self) -> None:
        for name in ("clip_gradients", "_after_closure", "post_backward"):
            self.precision_plugin.__dict__.pop(name, None)
        if self.lightning_module is not None:
            vars(self.lightning_module.trainer.fit_loop).pop("on_run_end", None)
        for clipping in self._clippings.values():
            clipping.close()
        # Detach the optimizers, or their hooks would consume the gradients of later backward
        # passes.
        for optimizer in self._converted:
            _frameworks.stop_taking_gradients(optimizer)
        self._clippings, self._converted = {}, []
        super().teardown()


def _expect_norm(algorithm: str) -> None:
    if algorithm != "norm":
        raise ValueError(
            "scape: clipping by value needs the dense mean gradient; use "
            'gradient_clip_algorithm="norm"'
        )
