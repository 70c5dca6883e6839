# SPDX-License-Identifier: Apache-2.0
"""scape under Hugging Face Transformers' Trainer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME
from transformers.trainer_callback import CallbackHandler
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.utils import check_torch_load_is_safe

from .. import _frameworks
from .._frameworks import rank_files, restore_rank_local, warn_of_rank_0
from ..options import Options
from ._shared.conversion import Conversion, repoint
from ._shared.device_waits import is_frequent, warn_of_device_wait
from ._shared.prepared_optimizer import PreparedOptimizer
from .accelerate import Accelerator, refuse_parallelism

__all__ = ["Trainer"]


class GuardedCallbacks(CallbackHandler):  # type: ignore[misc]
    def call_event(self, event: str, args: Any, state: Any, *others: Any, **more: Any) -> Any:
        # The last step's callbacks may edit the weights, so they get the final ones.
        is_last = event == "on_optimizer_step" and state.global_step + 1 >= state.max_steps
        if is_last and isinstance(self.optimizer, PreparedOptimizer):
            _frameworks.deliver_at_end(self.optimizer.optimizer)
        with _frameworks.in_callback(f"a callback's {event}"):
            return super().call_event(event, args, state, *others, **more)


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """transformers.Trainer with scape in place of DDP and AdamW.

    TrainingArguments keep their meaning. During and after training, `trainer.optimizer.optimizer`
    is scape's optimizer. Without torch.distributed this is a plain Trainer. To use a subclass of
    transformers.Trainer, name this class first:

        class ScapeSeq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer): ...

    Args:
        scape: keyword arguments of scape.SparseAdamW, such as {"density": 0.05}. Without `recipe`,
            `damping`, `ramp_steps` and `delay`, a sparse run gets the recommended recipe.
            `optimizer_class` may be scape.SparseAdamS. With `consolidate_checkpoints=True` one file
            holds the optimizer's state, in place of one per rank.
    """

    def __init__(self, *args: Any, scape: Options | None = None, **kwargs: Any) -> None:
        self._conversion = Conversion(scape)
        self._new_folder: Path | None = None  # the folder that the running save creates, if any
        self._shown_step: int | None = None  # the last step whose weights were evaluated or saved
        if "max_grad_norm" in (scape or {}):
            raise ValueError("scape: set max_grad_norm in TrainingArguments")
        super().__init__(*args, **kwargs)
        if type(self.callback_handler) is CallbackHandler:
            self.callback_handler.__class__ = GuardedCallbacks

    def create_accelerator_and_postprocess(self) -> None:
        for name in ("deepspeed", "fsdp"):
            if getattr(self.args, name):
                refuse_parallelism(f"TrainingArguments({name}=...)")
        if getattr(self.model, "is_distributed_loading_by_transformers", False):
            refuse_parallelism("a model that was sharded when it was loaded")
        if self.args.enable_jit_checkpoint and not self.args.save_only_model:
            raise ValueError(
                "scape: with enable_jit_checkpoint each rank saves at a time of its own, but all "
                "have to save the sharded optimizer state together; use save_steps"
            )
        super().create_accelerator_and_postprocess()
        # transformers.Trainer has no option for the accelerator's class.
        self.accelerator.__class__ = Accelerator
        self.accelerator._start(self._conversion)

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        optimizer = self.optimizer
        if isinstance(optimizer, PreparedOptimizer) and optimizer.clipping.has_taken_gradients():
            optimizer.optimizer.zero_grad()  # It raises: the previous run ended in mid-step.
        self._shown_step = None
        values = super().set_initial_training_values(*args, **kwargs)
        self.accelerator._total_steps = values[-1]
        self.accelerator._max_grad_norm = self.args.max_grad_norm
        return values

    def create_scheduler(self, *args: Any, **kwargs: Any) -> Any:
        if isinstance(self.optimizer, PreparedOptimizer):
            repoint(self.lr_scheduler, self.optimizer.optimizer)
        return super().create_scheduler(*args, **kwargs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Adds scape's figures to each log of the training loss."""
        if "loss" in logs and isinstance(self.optimizer, PreparedOptimizer):
            logs.update(_frameworks.metrics(self.optimizer.optimizer))
        super().log(logs, *args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Applies the delayed weight update before the final save and evaluation. A run that stops
        early may be resumed, so its checkpoint keeps the update pending, and the model stays as it
        was saved or evaluated.
        """
        interval = self.args.torch_empty_cache_steps
        if is_frequent(interval) and isinstance(self.optimizer, PreparedOptimizer):
            setting = f"torch_empty_cache_steps={interval}"
            warn_of_device_wait(self.optimizer.optimizer, setting, "raise it, or leave it unset")
        if self.state.global_step >= self.state.max_steps:
            self.accelerator._deliver()
        if self.control.should_evaluate or self.control.should_save:
            self._shown_step = self.state.global_step
        return super()._maybe_log_save_evaluate(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self.accelerator._deliver(keeps_weights=self._shown_step == self.state.global_step)
        return super()._finalize_training(*args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> Any:
        """Checks that the optimizer can be saved before anything is written. Trainer writes the
        model first, and a restart would mistake a folder with only the model for a checkpoint.
        """
        run = Path(self._get_output_dir(trial=trial))
        folder = run / f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}"
        self._new_folder = None if folder.exists() else folder
        try:
            if not self.args.save_only_model:
                self.accelerator._expect_saveable(run, self.args.should_save, {})
            return super()._save_checkpoint(model, trial, *args, **kwargs)
        finally:
            self._new_folder = None

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        writes, is_new = self.args.should_save, Path(output_dir) == self._new_folder
        # Check again, since a script may call this method directly.
        self.accelerator._expect_saveable(None, writes, {})
        with self.accelerator._saving():
            if isinstance(self.optimizer, PreparedOptimizer):
                file = Path(output_dir, OPTIMIZER_NAME)
                self.accelerator._save_shards(self.optimizer, file, writes, is_new)
            super()._save_optimizer_and_scheduler(output_dir)
        if self.args.load_best_model_at_end:  # every rank may then read the optimizer's file
            self.accelerator.wait_for_everyone()

    def _load_best_model(self) -> None:
        super()._load_best_model()
        self._restore_rank_local(self.state.best_model_checkpoint)

    def _restore_rank_local(self, checkpoint: str) -> None:
        """Restores rank-local tensors from the optimizer's file; the model's has only rank 0's."""
        if not isinstance(self.optimizer, PreparedOptimizer):
            return
        if not (own := _frameworks.rank_local_tensors(self.optimizer.optimizer)):
            return
        file = Path(checkpoint, OPTIMIZER_NAME)
        state = rank_files.located(_read(file, mmap=True), file) if file.is_file() else {}
        if not restore_rank_local(self.model, rank_files.with_rank_local(state)):
            warn_of_rank_0(own, OPTIMIZER_NAME)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        files = [Path(checkpoint or "", name) for name in (OPTIMIZER_NAME, SCHEDULER_NAME)]
        if not (checkpoint and self.accelerator._uses_scape and all(f.is_file() for f in files)):
            super()._load_optimizer_and_scheduler(checkpoint)
            if checkpoint:
                self._restore_rank_local(checkpoint)
            return
        self.optimizer.load_state_dict(rank_files.located(_read(files[0]), files[0]))
        _frameworks.deliver_after_load(self.optimizer.optimizer)
        self.lr_scheduler.load_state_dict(_read(files[1]))


def _read(file: Path, mmap: bool = False) -> Any:
    """Loads a file onto the CPU. Trainer would load the state of all ranks onto every GPU."""
    check_torch_load_is_safe()
    return torch.load(file, map_location="cpu", weights_only=True, mmap=mmap)
