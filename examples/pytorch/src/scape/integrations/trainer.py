# SPDX-License-Identifier: Apache-2.0
"""scape under Hugging Face Transformers' Trainer."""

from __future__ import annotations

import dataclasses
import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer import OPTIMIZER_NAME, SCALER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME
from transformers.trainer_callback import CallbackHandler, ExportableState, TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR
from transformers.utils import check_torch_load_is_safe

from .. import _frameworks
from .._framework_checkpoints import ELSEWHERE, FrameworkCheckpoints, Layout, Opened
from .._frameworks import rank_files, restore_rank_local, warn_of_rank_0
from ..options import Options
from ._shared.conversion import Conversion, repoint
from ._shared.device_waits import is_frequent, warn_of_device_wait
from ._shared.folders import SUBFOLDER, beyond_limit, find
from ._shared.loaded_weights import restore_renamed
from ._shared.prepared_optimizer import PreparedOptimizer
from ._shared.saving import file_of, overriding
from ._shared.token_counts import Batches, TokenCounts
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
            `optimizer_class` may be scape.SparseMuon or scape.SparseAdamS.
            With `consolidate_checkpoints=True` one file
            holds the optimizer's state, and one rank gathers it while the others wait.
    """

    control: Any

    def __init__(self, *args: Any, scape: Options | None = None, **kwargs: Any) -> None:
        self._conversion = Conversion(scape)
        self._opened: Opened | None = None  # the checkpoint that train() is to resume
        self._loading = ""  # the last folder whose weights Transformers has loaded itself
        self._saved_step: int | None = None
        self._limit: int | None = None  # save_total_limit, while a save hides it from Transformers
        self._shown_step: int | None = None  # the last step whose weights were evaluated or saved
        if "max_grad_norm" in (scape or {}):
            raise ValueError("scape: set max_grad_norm in TrainingArguments")
        super().__init__(*args, **kwargs)
        self._token_counts = TokenCounts(self._own_batches, self._gather_count)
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
                "have to save the sharded optimizer state together; remove it, since scape saves "
                "at SIGTERM itself"
            )
        super().create_accelerator_and_postprocess()
        # transformers.Trainer has no option for the accelerator's class.
        self.accelerator.__class__ = Accelerator
        self.accelerator._start(self._conversion)

    @property
    def _checkpoints(self) -> FrameworkCheckpoints:
        checkpoints: FrameworkCheckpoints = self.accelerator._checkpoints
        return checkpoints

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Like Transformers', but `resume_from_checkpoint=True` takes the newest checkpoint that
        is usable, at any site, and starts anew if there is none. After a SIGTERM to any rank, all
        save and exit with status 143."""
        if not self.accelerator._uses_scape:
            return super().train(resume_from_checkpoint, *args, **kwargs)
        parent, wanted = Path(self.args.output_dir), resume_from_checkpoint or False
        if not isinstance(wanted, bool):
            parent, wanted = (path := Path(wanted).resolve()).parent, path.name
        found = find(self._checkpoints, _layout(parent), wanted, TRAINER_STATE_NAME, True)
        with ExitStack() as stack:
            stack.callback(_set_sigterm_handler, signal.getsignal(signal.SIGTERM))
            if isinstance(found, Opened):
                stack.callback(setattr, self, "_opened", None)
                self._opened, found = found, Path(stack.enter_context(found.unpacked()))
            return super().train(found and str(found), *args, **kwargs)

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        self._is_stop_requested()  # This begins to catch SIGTERM.
        if self.accelerator._uses_scape and self.state.global_step >= self.state.max_steps:
            # Transformers would take one more step after a resume from the last checkpoint.
            self.control.should_training_stop = True
        else:
            super()._run_epoch(*args, **kwargs)

    def _is_stop_requested(self) -> bool:
        is_sparse = isinstance(self.optimizer, PreparedOptimizer)
        return is_sparse and _frameworks.stop_requested(self.optimizer.optimizer)

    def get_batch_samples(
        self, epoch_iterator: Iterator[Any], num_batches: int, device: Any
    ) -> Any:
        """Reads the batches one step ahead, so that their token count is there in time."""
        args, plain = self.args, transformers.Trainer
        methods = super().get_batch_samples, self._get_num_items_in_batch
        originals = plain.get_batch_samples, plain._get_num_items_in_batch
        is_usual = all(getattr(m, "__func__", m) is o for m, o in zip(methods, originals))
        needs_count = self.model_accepts_loss_kwargs or self.compute_loss_func is not None
        is_summed = args.average_tokens_across_devices and args.world_size > 1
        if not (is_usual and needs_count and is_summed and self._checkpoints.is_connected):
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        has_next = self.state.global_step + 1 < self.state.max_steps
        next_length = args.gradient_accumulation_steps * has_next
        return self._token_counts.take(epoch_iterator, num_batches, next_length)

    def _own_batches(self, source: Iterator[Any], length: int) -> Batches:
        with overriding(self.args, average_tokens_across_devices=False):
            batches: Batches = super().get_batch_samples(source, length, self.args.device)
        return batches

    def _gather_count(self, own: float | None) -> Any:
        return self._checkpoints.gather_ahead(own)

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        optimizer = self.optimizer
        if isinstance(optimizer, PreparedOptimizer) and optimizer.clipping.has_taken_gradients():
            optimizer.optimizer.zero_grad()  # It raises: the previous run ended in mid-step.
        self._shown_step = self._saved_step = None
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

    def _maybe_log_save_evaluate(
        self, tr_loss: Any, grad_norm: Any, model: Any, trial: Any, *args: Any, **kwargs: Any
    ) -> None:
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
        super()._maybe_log_save_evaluate(tr_loss, grad_norm, model, trial, *args, **kwargs)
        if self._is_stop_requested() and not self.control.should_training_stop:
            if self._saved_step != self.state.global_step:
                self._save_checkpoint(model, trial)
                self.control = self.callback_handler.on_save(self.args, self.state, self.control)
            self._checkpoints.exit(f"step {self.state.global_step}")

    def _finalize_training(self, trial: Any, *args: Any, **kwargs: Any) -> Any:
        self.accelerator._deliver(keeps_weights=self._shown_step == self.state.global_step)
        if self.accelerator._uses_scape:
            self._token_counts.end()
            self._checkpoints.finish()
            # Transformers forgets the best checkpoint at a site that has lost its folder.
            run, own = Path(self._get_output_dir(trial)), self.state.best_model_checkpoint
            if best := next(filter(None, self._checkpoints.meet(_layout(run), own)), None):
                self.state.best_model_checkpoint = own or str(run / Path(best).name)
        return super()._finalize_training(trial, *args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        """Transformers writes its files as usual, but for the optimizer's state. That is written
        in the background, and older checkpoints are deleted only afterwards."""
        layout, step = _layout(Path(self._get_output_dir(trial=trial))), self.state.global_step
        name, checkpoints = f"{PREFIX_CHECKPOINT_DIR}-{step}", self._checkpoints
        self._saved_step, only_model = step, self.args.save_only_model
        if not self._saves_in_background():
            with ExitStack() as stack:
                if not only_model:
                    stack.enter_context(self.accelerator._consolidating(self.args.should_save, {}))
                super()._save_checkpoint(model, trial, *args, **kwargs)
            checkpoints.remove(layout.folder_of(name))
            return
        # A callback's on_save may upload the folder.
        hooks = {type(each).on_save for each in self.callback_handler.callbacks}
        limit = self.args.save_total_limit
        with checkpoints.saving(layout, name, waits=bool(hooks - {TrainerCallback.on_save})):
            with (
                self.accelerator._saving(lambda _: ELSEWHERE),
                overriding(self, _limit=limit),
                overriding(self.args, save_total_limit=None),
            ):
                super()._save_checkpoint(model, trial, *args, **kwargs)
            files = self._own_files(layout.parent / name)
            checkpoints.write(step, self._weights(), files, whole=not only_model)
        if limit is not None and limit > 0:
            best = Path(self.state.best_model_checkpoint or "").name
            bests = best, f"{PREFIX_CHECKPOINT_DIR}-{self.state.best_global_step}"
            checkpoints.discard(beyond_limit(layout.names(), name, limit, bests))

    def _saves_in_background(self) -> bool:
        args = self.args
        if not isinstance(self.optimizer, PreparedOptimizer):
            return False
        if args.save_only_model:  # Only other sites need more than Transformers writes.
            return len(self._checkpoints.sites.ranks) > 1
        uploads_all = args.push_to_hub and args.hub_strategy in ("checkpoint", "all_checkpoints")
        return not (self._conversion.consolidate or uploads_all)

    def _save(self, *args: Any, **kwargs: Any) -> None:
        """The saved TrainingArguments have the script's own limit."""
        with overriding(self.args, save_total_limit=self._limit or self.args.save_total_limit):
            super()._save(*args, **kwargs)

    def _weights(self) -> dict[str, Any]:
        """Like Transformers, this leaves out the frozen base of an adapter."""
        if not (adapters := {*getattr(self.model, "peft_config", ())}):
            return {"model": self.model}
        own = {k: t for k, t in self.model.state_dict().items() if adapters & {*k.split(".")}}
        return {"model": {**own, **self._checkpoints.trained(self.model)}}

    def _own_files(self, folder: Path) -> dict[str, bytes]:
        """Returns this rank's version of the files that Transformers loads, without the model."""
        callbacks = [*self.callback_handler.callbacks, self.control]
        stateful = [each for each in callbacks if isinstance(each, ExportableState)]
        state = dataclasses.replace(self.state, stateful_callbacks=stateful)
        files = {TRAINER_STATE_NAME: json.dumps(dataclasses.asdict(state)).encode()}
        if not self.args.save_only_model:
            holders = {SCHEDULER_NAME: self.lr_scheduler, SCALER_NAME: self.accelerator.scaler}
            files.update((name, file_of(x.state_dict())) for name, x in holders.items() if x)
            own = f"_{self.args.process_index}" if self.args.world_size > 1 else ""
            generators = folder / f"rng_state{own}.pth"
            files[generators.name] = generators.read_bytes()
        return files

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        with ExitStack() as stack:
            if getattr(self.optimizer, "state_to_save", {}) is None:  # The script has called it.
                stack.enter_context(self.accelerator._consolidating(self.args.should_save, {}))
            super()._save_optimizer_and_scheduler(output_dir)

    def _load_from_checkpoint(self, resume_from_checkpoint: str, *args: Any, **kwargs: Any) -> None:
        if self._opened is None:
            self._loading = resume_from_checkpoint
            super()._load_from_checkpoint(resume_from_checkpoint, *args, **kwargs)
        elif not self._opened.has_optimizers:
            self.model.load_state_dict(self._opened.value("model"), strict=False)

    def _issue_warnings_after_load(self, load_result: Any) -> None:
        lacking = restore_renamed(self.model, load_result, self._loading)
        if lacking and Path(self._loading, OPTIMIZER_NAME).exists():
            raise ValueError(
                f"scape: {self._loading} lacks the trained '{lacking[0]}', so its optimizer's "
                "state is of other weights; to replace weights, use a callback's on_train_begin"
            )
        if lacking:
            super()._issue_warnings_after_load(load_result)

    def _load_best_model(self) -> None:
        best = self._loading = self.state.best_model_checkpoint
        if self.accelerator._uses_scape:
            path = Path(best).resolve()
            found = find(self._checkpoints, _layout(path.parent), path.name, "", may_go_back=False)
            if isinstance(found, Opened):
                self.model.load_state_dict(found.value("model"), strict=False)
                return
        super()._load_best_model()
        self._restore_rank_local(best)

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
        if (opened := self._opened) is not None:
            if opened.has_optimizers:
                self._checkpoints.restore(opened, self._weights())
                self.lr_scheduler.load_state_dict(_read(Path(checkpoint or "", SCHEDULER_NAME)))
            return
        files = [Path(checkpoint or "", name) for name in (OPTIMIZER_NAME, SCHEDULER_NAME)]
        if not (checkpoint and self.accelerator._uses_scape and all(f.is_file() for f in files)):
            super()._load_optimizer_and_scheduler(checkpoint)
            if checkpoint:
                self._restore_rank_local(checkpoint)
            return
        self.optimizer.load_state_dict(rank_files.located(_read(files[0]), files[0]))
        _frameworks.deliver_after_load(self.optimizer.optimizer)
        self.lr_scheduler.load_state_dict(_read(files[1]))


def _layout(run: Path) -> Layout:
    return Layout(run, f"/{SUBFOLDER}", rf"{PREFIX_CHECKPOINT_DIR}-\d+")


def _set_sigterm_handler(handler: Any) -> None:
    if handler is not None and signal.getsignal(signal.SIGTERM) != handler:
        signal.signal(signal.SIGTERM, handler)


def _read(file: Path, mmap: bool = False) -> Any:
    """Loads a file onto the CPU. Trainer would load the state of all ranks onto every GPU."""
    check_torch_load_is_safe()
    return torch.load(file, map_location="cpu", weights_only=True, mmap=mmap)
