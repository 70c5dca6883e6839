# SPDX-License-Identifier: Apache-2.0
"""scape under Hugging Face Accelerate."""

from __future__ import annotations

import shutil
import warnings
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakSet

import accelerate
import torch
import torch.distributed as dist
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import OPTIMIZER_NAME
from torch.distributed.algorithms.join import Join

from .. import _frameworks
from .._frameworks import Entry, RankLocal, own_tensors, patterns_of, rank_files, training_of
from ..optimizer import SparseOptimizer
from ..options import Options
from ._shared import untrained_models
from ._shared.conversion import Conversion, follow_run_length, repoint
from ._shared.prepared_optimizer import PreparedOptimizer
from ._shared.saving import _expect_saveable, remove_earlier_files, state_to_save

__all__ = ["Accelerator"]


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """accelerate.Accelerator with scape in place of DDP and AdamW.

    `prepare` leaves models unwrapped and converts each torch.optim.AdamW; an optimizer of scape's
    is used as it is. `clip_grad_norm_` takes effect in `optimizer.step()`. Every rank has to call
    `save_state` and `load_state`. Without torch.distributed this is a plain Accelerator.

    Args:
        scape: keyword arguments of scape.SparseAdamW, such as {"recipe": "recommended"}. Without
            `recipe`, `damping`, `ramp_steps` and `delay`, a sparse run gets that recipe's damping
            and sparsity warm-up. `total_steps` is the run's number of optimizer steps, the last of
            which delivers a delayed step. It is also known if `prepare` gets, with the optimizer, a
            OneCycleLR or a Transformers schedule that has an end.
            `optimizer_class` may be scape.SparseAdamS. With `consolidate_checkpoints=True` one file
            holds the optimizer's state, in place of one per rank.
    """

    gradient_accumulation_steps: int

    def __init__(self, *args: Any, scape: Options | None = None, **kwargs: Any) -> None:
        conversion = Conversion(scape)
        for name in ("deepspeed_plugin", "deepspeed_plugins", "fsdp_plugin", "megatron_lm_plugin"):
            if kwargs.get(name) is not None:
                refuse_parallelism(name)
        super().__init__(*args, **kwargs)
        self._start(conversion)

    def _start(self, conversion: Conversion) -> None:
        if self.distributed_type.value not in ("NO", "MULTI_CPU", "MULTI_GPU"):
            refuse_parallelism(self.distributed_type.value)
        config = self.parallelism_config
        if config is not None and config.total_size != config.dp_replicate_size:
            refuse_parallelism("a parallelism_config that splits the model or the sequence")
        if self.ddp_handler is not None and self.ddp_handler.comm_hook.value != "no":
            raise ValueError("scape: comm_hook needs DDP, which scape replaces; remove it")
        if dist.is_initialized() and self.num_processes == 1 < dist.get_world_size():
            raise ValueError(
                f"scape: torch.distributed has {dist.get_world_size()} ranks but Accelerate sees "
                "one process, so all would read the same batches; on CPUs pass "
                "TrainingArguments(use_cpu=True) or Accelerator(cpu=True)"
            )
        self._conversion = conversion
        self._uses_scape = dist.is_initialized()
        self._total_steps: int | None = None  # set by scape's Trainer, if one is used
        self._max_grad_norm: float | None = None  # set by scape's Trainer, if one is used
        self._arguments: tuple[Any, ...] = ()  # the arguments of the running prepare() call
        self._without_optimizer: WeakSet[torch.nn.Module] = WeakSet()

    def prepare(self, *args: Any, device_placement: list[bool | None] | None = None) -> Any:
        if len(args) < 2 or (device_placement is not None and len(device_placement) != len(args)):
            return super().prepare(*args, device_placement=device_placement)
        # An optimizer is converted after its model has been moved to the device.
        order = sorted(range(len(args)), key=lambda i: isinstance(args[i], torch.optim.Optimizer))
        placements = device_placement and [device_placement[i] for i in order]
        self._arguments = args
        try:
            prepared = super().prepare(*(args[i] for i in order), device_placement=placements)
        finally:
            self._arguments = ()
        return tuple(prepared[order.index(i)] for i in range(len(args)))

    def prepare_model(
        self,
        model: torch.nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> Any:
        if self._uses_scape and not evaluation_mode:
            if any(hasattr(p, "device_mesh") for p in model.parameters()):
                refuse_parallelism("a model with DTensor parameters")
            self._without_optimizer.add(model)
        # Accelerate's evaluation mode has one effect: it does not wrap the model in DDP.
        return super().prepare_model(model, device_placement, evaluation_mode or self._uses_scape)

    def prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, device_placement: bool | None = None
    ) -> Any:
        if not self._uses_scape:
            if not isinstance(optimizer, AcceleratedOptimizer):
                _keep_dense(optimizer)
            return super().prepare_optimizer(optimizer, device_placement)
        trained = {p for group in optimizer.param_groups for p in group["params"]}
        models = [m for m in self._models if not trained.isdisjoint(m.parameters())]
        if isinstance(optimizer, PreparedOptimizer):
            follow_run_length(optimizer.optimizer, lambda: self._run_length(optimizer))
        else:
            optimizer = PreparedOptimizer(self._convert(optimizer, models), self.scaler)
        if self._total_steps is None:  # a Trainer detects its last step itself
            length = self._conversion.total_steps or self._run_length(optimizer)
            optimizer.total_steps = length or optimizer.total_steps
        self._without_optimizer -= set(models)
        if optimizer not in self._optimizers:
            self._optimizers.append(optimizer)
        return optimizer

    def _convert(
        self, optimizer: torch.optim.Optimizer, models: list[torch.nn.Module]
    ) -> SparseOptimizer:
        if not models:
            raise ValueError(
                "scape: no prepared model has this optimizer's parameters; pass the model to "
                "prepare with the optimizer or before it"
            )
        broadcast_buffers = self._broadcasts_buffers()
        if isinstance(optimizer, SparseOptimizer) and not broadcast_buffers:
            _stop_broadcasting_buffers(optimizer)
        return self._conversion(
            optimizer,
            lambda: self._run_length(optimizer),
            delivers=self._total_steps is not None,  # true in the loop of scape's Trainer
            model=models[0] if len(models) == 1 else torch.nn.ModuleList(models),
            broadcast_buffers=broadcast_buffers,
            rank_local=self._rank_local_of(models),
        )

    def _broadcasts_buffers(self) -> bool:
        return bool(getattr(self.ddp_handler, "broadcast_buffers", True))

    def _untrained_rank_local(self) -> dict[str, torch.Tensor]:
        """The rank-local tensors of the prepared models that no optimizer's state covers."""
        if not self._uses_scape:
            return {}
        covered = (training_of(o.optimizer).rank_local.model for o in self._prepared_optimizers())
        modules = {module for model in covered if model is not None for module in model.modules()}
        all_buffers = not self._conversion.option("broadcast_buffers", self._broadcasts_buffers())
        found = {}
        for i, model in enumerate(self._models):
            if model not in modules:
                names = [p for e in self._conversion.rank_local for p in patterns_of(e, model)]
                own = own_tensors(RankLocal(model, names, all_buffers))
                found.update({f"{i}.{name}": tensor for name, tensor in own.items()})
        return found

    def _rank_local_of(self, models: list[torch.nn.Module]) -> list[Entry]:
        """Translates the option `rank_local`, which covers all prepared models, into name patterns
        for `models`. An entry that matches no prepared model is kept, for the optimizer to reject.
        """
        entries: list[Entry] = []
        for entry in self._conversion.rank_local:
            if not any(patterns_of(entry, model) for model in self._models):
                entries.append(entry)
            for i, model in enumerate(models):
                prefix = f"{i}." if len(models) > 1 else ""
                entries += [prefix + pattern for pattern in patterns_of(entry, model)]
        return entries

    def _run_length(self, optimizer: torch.optim.Optimizer) -> int | None:
        if self._total_steps is not None:
            return self._total_steps
        for scheduler in self._arguments if self.step_scheduler_with_optimizer else ():
            groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
            if groups is optimizer.param_groups and (end := _end_of(scheduler)):
                # A prepared scheduler advances once for every process's batch.
                return end if self.split_batches else end // int(self.num_processes)
        return None

    def prepare_scheduler(self, scheduler: Any) -> Any:
        for prepared in self._prepared_optimizers():
            repoint(scheduler, prepared.optimizer)
        return super().prepare_scheduler(scheduler)

    def _prepared_optimizers(self) -> list[PreparedOptimizer]:
        return [opt for opt in self._optimizers if isinstance(opt, PreparedOptimizer)]

    @contextmanager
    def no_sync(self, model: torch.nn.Module) -> Iterator[None]:
        """In this context, backward passes of `model` accumulate gradients without sending them.
        This matters only with overlap_backward.
        """
        with ExitStack() as stack:
            stack.enter_context(super().no_sync(model))
            for prepared in self._prepared_optimizers():
                if prepared.optimizer.overlap_backward and prepared.trains(model):
                    stack.enter_context(prepared.optimizer.no_sync())
            yield

    def _divided_optimizers(self) -> list[SparseOptimizer]:
        optimizers = (prepared.optimizer for prepared in self._prepared_optimizers())
        return [*filter(_frameworks.is_divided, optimizers)]

    @contextmanager
    def accumulate(self, *models: torch.nn.Module) -> Iterator[None]:
        """Like Accelerate's. In a loop over `micro_batches`, that loop decides which pass is the
        step's last, and gradient_accumulation_steps has no effect."""
        if not (divided := self._divided_optimizers()):
            with super().accumulate(*models):
                yield
            return
        self.sync_gradients = all(map(_frameworks.is_last_micro_batch, divided))
        try:
            yield
        finally:
            self.sync_gradients = True

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        with ExitStack() as stack:
            if self._divided_optimizers():  # The step divides by the number of micro-batches.
                steps = self.gradient_accumulation_steps
                stack.callback(setattr, self, "gradient_accumulation_steps", steps)
                self.gradient_accumulation_steps = 1
            for prepared in self._prepared_optimizers():
                stack.enter_context(prepared.clipping.announcing(self._max_grad_norm))
                # No step follows this pass, so send nothing, even with sync_each_batch.
                if not self.sync_gradients:
                    stack.enter_context(prepared.optimizer.no_sync())
            super().backward(loss, **kwargs)
        for model in list(self._without_optimizer):
            if all(p.grad is None for p in model.parameters()):
                continue
            problem = (
                f"scape: nothing averages the gradients of {type(model).__name__}; pass its "
                "optimizer to prepare, or freeze it"
            )
            if not self._optimizers:
                raise RuntimeError(problem)
            warnings.warn(problem, stacklevel=2)
            self._without_optimizer.remove(model)

    def clip_grad_norm_(
        self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2
    ) -> Any:
        """Makes the next `optimizer.step()` clip the ranks' mean gradient. Every rank calls it.
        Returns that gradient's norm, estimated with a standard error of 3 %."""
        tensors = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        taking = [o for o in self._prepared_optimizers() if o.clipping.has_taken_gradients()]
        taken = {p for prepared in taking for p in prepared.clipping.parameters()}
        # During accumulation, clip the local gradients: DDP would not have averaged them either.
        if not (self._uses_scape and self.sync_gradients):
            if not taken.isdisjoint(tensors):
                raise RuntimeError(
                    "scape: with overlap_backward the gradients of unfinished accumulation cannot "
                    "be clipped; call clip_grad_norm_ only if accelerator.sync_gradients"
                )
            norm = super().clip_grad_norm_(tensors, max_norm, norm_type)
            _frameworks.local_clipping.forget(tensors)
            return norm
        if float(norm_type) != 2:
            raise ValueError(f"scape: norm_type is {norm_type}, but only the 2-norm can be clipped")
        given = {p for p in tensors if p.requires_grad}
        for prepared in self._prepared_optimizers():
            own = set(prepared.clipping.parameters())
            if own <= given and all(p.grad is None and p not in taken for p in given - own):
                self.unscale_gradients(prepared)
                prepared.clipping.request(max_norm)
                return prepared.clipping.norm()
        raise ValueError(
            "scape: clip_grad_norm_ needs exactly the parameters of one prepared optimizer; freeze "
            "those that it does not train, and clip each optimizer's parameters in one call"
        )

    def clip_grad_value_(self, parameters: Iterable[torch.Tensor], clip_value: float) -> None:
        if self._uses_scape:
            raise ValueError(
                "scape: clipping by value needs the dense mean gradient; use clip_grad_norm_"
            )
        super().clip_grad_value_(parameters, clip_value)

    @contextmanager
    def join_uneven_inputs(
        self, joinables: list[Any], even_batches: bool | None = None
    ) -> Iterator[None]:
        """Like Accelerate's, but also on CPUs. A prepared model stands for the optimizers that
        train it, and prepared schedulers catch up at the end; see scape.SparseAdamW.join_hook."""
        if not self._uses_scape:
            with super().join_uneven_inputs(joinables, even_batches):
                yield
            return
        prepared = [*dict.fromkeys(o for each in joinables for o in self._optimizers_of(each))]
        with ExitStack() as stack:
            for loader in self._dataloaders if even_batches is not None else ():
                if hasattr(sampler := loader.batch_sampler, "even_batches"):
                    stack.callback(setattr, sampler, "even_batches", sampler.even_batches)
                    sampler.even_batches = even_batches
                elif self.num_processes > 1:
                    warnings.warn("scape: even_batches needs a map-style dataset", stacklevel=3)
            if not (self.even_batches if even_batches is None else even_batches):
                schedulers = [
                    *filter(_frameworks.can_catch_up, (s.scheduler for s in self._schedulers))
                ]
                stack.enter_context(Join([o.optimizer for o in prepared], scheduler=schedulers))
            yield

    def _optimizers_of(self, joinable: object) -> list[PreparedOptimizer]:
        is_model = isinstance(joinable, torch.nn.Module)
        found = [
            each
            for each in self._prepared_optimizers()
            if joinable in (each, each.optimizer) or (is_model and each.trains(joinable))
        ]
        if not found:
            raise ValueError(
                f"scape: join_uneven_inputs got a {type(joinable).__name__}, expected a prepared "
                "optimizer or a model that one trains"
            )
        return found

    def save_state(
        self, output_dir: rank_files.Location | None = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Like Accelerate's `save_state`, but every rank has to call it. If scape refuses to save
        the state, no file is changed.
        """
        each_node = self.project_configuration.save_on_each_node
        writes = self.is_local_main_process if each_node else self.is_main_process
        automatic = self.project_configuration.automatic_checkpoint_naming
        is_new = automatic or (output_dir is not None and not Path(output_dir).exists())
        place = Path(self.project_dir, "checkpoints") if automatic else output_dir
        self._expect_saveable(place, writes, self._untrained_rank_local())

        def save_shards(_models: object, _weights: object, folder: rank_files.Location) -> None:
            for prepared, file in self._optimizer_files(folder):
                self._save_shards(prepared, file, writes, is_new)

        # Save from a hook, because Accelerate may choose the folder. The hook runs first, because
        # the script's own hooks may read the optimizer's state.
        with self._saving(), self.register_save_state_pre_hook(save_shards) as hook:
            self._save_model_state_pre_hook.move_to_end(hook.id, last=False)
            folder = super().save_state(output_dir, *args, **kwargs)
        untrained_models.save(self._untrained_rank_local(), folder)
        return folder

    def load_state(self, *args: Any, **kwargs: Any) -> Any:
        if self._uses_scape:  # a file with the state of all ranks may not fit on a GPU
            kwargs.setdefault("map_location", "cpu")
        folders: list[str] = []  # filled by the hook, since Accelerate may choose the folder

        def note_folder(_models: object, folder: str) -> None:
            folders.append(folder)
            for prepared, file in self._optimizer_files(folder):
                prepared.file_to_load = file

        try:
            with self.register_load_state_pre_hook(note_folder):
                result = super().load_state(*args, **kwargs)
        finally:
            for prepared in self._prepared_optimizers():
                prepared.file_to_load = None
        untrained_models.load(self._untrained_rank_local(), folders[0])
        for prepared in self._prepared_optimizers():
            _frameworks.deliver_after_load(prepared.optimizer)
        return result

    def end_training(self) -> None:
        """Applies any pending delayed weight update, then ends the run as Accelerate does."""
        for prepared in self._prepared_optimizers():
            if _frameworks.replica_of(prepared.optimizer).in_flight:
                _frameworks.warn(
                    prepared.optimizer,
                    "a model that was saved before end_training() lacks the last delayed step; "
                    "call optimizer.deliver() on all ranks after that step",
                )
        self._deliver()
        super().end_training()

    def _deliver(self, keeps_weights: bool = False) -> None:
        for prepared in self._prepared_optimizers():
            _frameworks.deliver_at_end(prepared.optimizer, keeps_weights)

    def _optimizer_files(
        self, folder: rank_files.Location
    ) -> Iterator[tuple[PreparedOptimizer, Path]]:
        for i, optimizer in enumerate(self._optimizers):
            if isinstance(optimizer, PreparedOptimizer):
                yield optimizer, Path(folder, f"{OPTIMIZER_NAME}{f'_{i}' if i else ''}.bin")

    def _expect_saveable(
        self, place: rank_files.Location | None, writes: bool, untrained: dict[str, torch.Tensor]
    ) -> None:
        """Collective. Raises if the state cannot be saved. `place` is the checkpoint's folder, or
        the parent in which that folder will be created.
        """
        if optimizers := [prepared.optimizer for prepared in self._prepared_optimizers()]:
            folder = None if place is None else rank_files.Folder(place)
            _expect_saveable(optimizers, folder, writes, self._conversion.consolidate, untrained)
        else:
            _frameworks.expect_in_memory(untrained)

    @contextmanager
    def _saving(self) -> Iterator[None]:
        """Wraps a save, and afterwards drops the states that `_save_shards` prepared for it."""
        try:
            yield
        finally:
            for prepared in self._prepared_optimizers():
                prepared.state_to_save = None

    def _save_shards(
        self, prepared: PreparedOptimizer, file: Path, writes: bool, is_new: bool
    ) -> None:
        """Collective. Writes or gathers the ranks' shards, so that `prepared.state_dict()` returns
        the content for `file` on the ranks where `writes` is true. On failure, a new folder
        (`is_new`) is deleted, so that a restart does not mistake it for the latest checkpoint.
        """
        folder, stem = rank_files.Folder.of(file)
        consolidate = self._conversion.consolidate
        try:
            state = state_to_save(prepared.optimizer, folder, stem, writes, consolidate)
        except Exception:
            if writes and is_new:
                shutil.rmtree(file.parent, ignore_errors=True)
            raise
        if writes:
            remove_earlier_files(folder, stem, state)
        prepared.state_to_save = state


def refuse_parallelism(what: str) -> NoReturn:
    raise ValueError(
        f"scape: this integration replaces plain DDP on CPUs or CUDA and cannot be used with {what}"
    )


def _end_of(scheduler: Any) -> int | None:
    """Returns a schedule's length if it is known to be in batches, and otherwise None. For example,
    CosineAnnealingLR's T_max is not used, since it may count epochs or a single period.
    """
    if isinstance(scheduler, torch.optim.lr_scheduler.OneCycleLR):
        return int(scheduler.total_steps)
    function = getattr(scheduler, "lr_lambdas", [None])[0]
    keywords = getattr(function, "keywords", {})  # Transformers makes a functools.partial
    if "num_stable_steps" in keywords:
        return sum(keywords[f"num_{phase}_steps"] for phase in ("warmup", "stable", "decay"))
    return int(keywords["num_training_steps"]) if "num_training_steps" in keywords else None


def _stop_broadcasting_buffers(optimizer: SparseOptimizer) -> None:
    """Applies DDP's broadcast_buffers=False to a SparseOptimizer that the script built itself."""
    rank_local = training_of(optimizer).rank_local
    if rank_local.model is None or rank_local.all_buffers:
        return
    rank_local.all_buffers = True
    if next(rank_local.model.buffers(), None) is not None:
        _frameworks.warn(
            optimizer,
            "broadcast_buffers=False applies from now on, but the optimizer has already given "
            "all ranks rank 0's buffers; pass it to the optimizer's constructor too",
        )


def _keep_dense(optimizer: torch.optim.Optimizer) -> None:
    """Keeps torch's optimizer in a process without torch.distributed, which has nothing to send."""

    def refuse_sharded_state(_: torch.optim.Optimizer, state_dict: dict[str, Any]) -> None:
        if any("exp_avg" not in state for state in state_dict["state"].values()):
            raise ValueError(
                "scape: AdamW cannot load this state; to resume a scape run in one process, "
                "launch it with torchrun --nproc_per_node=1"
            )

    warnings.warn(
        f"scape: torch.distributed is not initialized, so {type(optimizer).__name__} is used "
        "unchanged; launch with torchrun or accelerate launch to use scape",
        stacklevel=2,
    )
    if isinstance(optimizer, torch.optim.AdamW):
        optimizer.register_load_state_dict_pre_hook(refuse_sharded_state)
