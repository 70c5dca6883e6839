# SPDX-License-Identifier: Apache-2.0
"""scape under Hugging Face Accelerate."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakSet

import accelerate
import torch
import torch.distributed as dist
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import OPTIMIZER_NAME, RNG_STATE_NAME, SCALER_NAME, SCHEDULER_NAME
from torch.distributed.algorithms.join import Join

from .. import _frameworks
from .._framework_checkpoints import ELSEWHERE, FrameworkCheckpoints, Layout, Opened
from .._frameworks import Entry, RankLocal, own_tensors, patterns_of, rank_files, training_of
from ..optimizer import SparseOptimizer
from ..options import Options
from ._shared import untrained_models
from ._shared.conversion import Conversion, follow_run_length, repoint
from ._shared.folders import SUBFOLDER, beyond_limit, find, number_of
from ._shared.prepared_optimizer import PreparedOptimizer
from ._shared.saving import expect_consolidation, file_of, meet, overriding, whole_state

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
            `optimizer_class` may be scape.SparseMuon or scape.SparseAdamS.
            With `consolidate_checkpoints=True` one file
            holds the optimizer's state, and one rank gathers it while the others wait.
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
        self._checkpoints = FrameworkCheckpoints()
        self._folders: list[Path] = []  # the last two that the script has saved to or loaded from
        self._until_stop: ExitStack | None = None  # undoes what the script does after the last step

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
        self._checkpoints.follow(each.optimizer for each in self._prepared_optimizers())
        if self._total_steps is None:  # a Trainer stops itself
            optimizer.after_step = partial(self._note_stop, optimizer)
            self._is_stop_requested()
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
        self._stop_if_due()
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
        the state, no file is changed. Copies to other sites go on in the background, and with
        `automatic_checkpoint_naming` so does the writing. After a SIGTERM, it ends the process.
        """
        if not self._prepared_optimizers() or self._conversion.consolidate:
            folder = self._save_consolidated(output_dir, *args, **kwargs)
        else:
            folder = self._save_in_background(output_dir, *args, **kwargs)
        self._folders = [*self._folders[-1:], Path(folder).absolute()]
        if self._is_stop_requested():
            self._checkpoints.exit(folder)
        return folder

    def _layout(self, folder: rank_files.Location | None) -> tuple[Layout, str]:
        """Returns the place of `folder`, or with None that of the next automatic name."""
        if folder is None:
            parent, name = (
                Path(self.project_dir, "checkpoints"),
                f"checkpoint_{self.save_iteration}",
            )
        else:
            parent, name = (path := Path(folder).expanduser().resolve()).parent, path.name
        is_automatic = self.project_configuration.automatic_checkpoint_naming
        return Layout(parent, f"/{SUBFOLDER}", r"checkpoint_\d+" if is_automatic else None), name

    def _save_in_background(self, output_dir: Any, *args: Any, **kwargs: Any) -> Path:
        project, checkpoints, refusal = self.project_configuration, self._checkpoints, None
        is_automatic = project.automatic_checkpoint_naming
        layout, name = self._layout(None if is_automatic else Path(output_dir))
        folder = layout.parent / name if is_automatic else Path(output_dir)
        if is_automatic and folder.exists() and not self._folders:
            refusal = f"{folder} exists; call load_state() first, or set the project's iteration"
        if not checkpoints.is_connected:
            meet()
        states: list[Any] = []
        # A script that names the folder may move or upload it next.
        with checkpoints.saving(layout, name, not is_automatic, refusal):
            with (
                self._saving(lambda _: ELSEWHERE),
                overriding(project, automatic_checkpoint_naming=False),
                self.register_save_state_pre_hook(lambda _, weights, __: states.extend(weights)),
            ):
                super().save_state(folder, *args, **kwargs)
            models = {_numbered("model", i): each for i, each in enumerate(states)}
            step = _frameworks.calls(self._prepared_optimizers()[0].optimizer)
            checkpoints.write(step, {**models, **self._trained()}, self._own_files(folder))
        if is_automatic and project.total_limit is not None:
            checkpoints.discard(beyond_limit(layout.names(), name, project.total_limit))
        return folder

    def _trained(self) -> dict[str, Any]:
        """These weights are saved even if a hook of the script's takes over their model."""
        weights = map(self._checkpoints.trained, self._models)
        return {_numbered("trained", i): each for i, each in enumerate(weights)}

    def _own_files(self, folder: Path) -> dict[str, bytes]:
        """Returns this rank's version of the files that Accelerate loads, without the models."""
        holders = {
            **{f"{_numbered(SCHEDULER_NAME, i)}.bin": x for i, x in enumerate(self._schedulers)},
            **{f"custom_checkpoint_{i}.pkl": x for i, x in enumerate(self._custom_objects)},
            **({} if self.scaler is None else {SCALER_NAME: self.scaler}),
        }
        for i, loader in enumerate(self._dataloaders):
            if getattr(loader, "use_stateful_dataloader", False):
                holders[f"{_numbered('dl_state_dict', i)}.bin"] = loader
        files = {name: file_of(each.state_dict()) for name, each in holders.items()}
        files.update((file.name, file_of(ELSEWHERE)) for _, file in self._optimizer_files(folder))
        generators = folder / f"{RNG_STATE_NAME}_{self.process_index}.pkl"
        return {**files, generators.name: generators.read_bytes()}

    def _save_consolidated(self, output_dir: Any, *args: Any, **kwargs: Any) -> Any:
        each_node = self.project_configuration.save_on_each_node
        writes = self.is_local_main_process if each_node else self.is_main_process
        with self._consolidating(writes, self._untrained_rank_local()):
            folder = super().save_state(output_dir, *args, **kwargs)
        untrained_models.save(self._untrained_rank_local(), folder)
        self._checkpoints.remove(Path(folder, SUBFOLDER))
        return folder

    def load_state(
        self, input_dir: rank_files.Location | None = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Like Accelerate's `load_state`, on every rank. With `automatic_checkpoint_naming` and no
        folder, it loads the newest checkpoint that is usable, if there is one, and later saves
        continue the numbering."""
        is_automatic = input_dir is None and self.project_configuration.automatic_checkpoint_naming
        if not (self._prepared_optimizers() and (input_dir is not None or is_automatic)):
            return self._load_files(input_dir, None, *args, **kwargs)
        layout, name = self._layout(input_dir)
        last_file = f"{RNG_STATE_NAME}_0.pkl"
        found = find(self._checkpoints, layout, is_automatic or name, last_file, may_go_back=False)
        self._folders = [*self._folders[-1:], layout.parent / name]
        if found is None:
            return None
        if is_automatic:
            self.project_configuration.iteration = number_of(found.name) + 1
        if isinstance(found, Path):
            return self._load_files(input_dir or found, None, *args, **kwargs)
        with found.unpacked() as folder:
            return self._load_files(folder, found, *args, **kwargs)

    def _load_files(
        self, folder: Any, opened: Opened | None, load_kwargs: Any = None, **kwargs: Any
    ) -> Any:
        if self._uses_scape:  # a file with the state of all ranks may not fit on a GPU
            kwargs.setdefault("map_location", "cpu")
        folders: list[str] = []  # filled by the hook, since Accelerate may choose the folder

        def before_loading(models: list[torch.nn.Module], folder: str) -> None:
            folders.append(folder)
            for prepared, file in self._optimizer_files(folder):
                prepared.file_to_load, prepared.is_restored = file, opened is not None
            if opened is not None:
                for i, model in enumerate(models):
                    weights = opened.value(_numbered("model", i))
                    model.load_state_dict(weights, strict=kwargs.get("strict", True))
                models.clear()
                self._checkpoints.restore(opened, self._trained())

        try:
            with self.register_load_state_pre_hook(before_loading):
                result = super().load_state(folder, load_kwargs, **kwargs)
        finally:
            for prepared in self._prepared_optimizers():
                prepared.file_to_load, prepared.is_restored = None, False
        if opened is None:
            untrained_models.load(self._untrained_rank_local(), folders[0])
            for prepared in self._prepared_optimizers():
                _frameworks.deliver_after_load(prepared.optimizer)
        return result

    def _is_stop_requested(self) -> bool:
        """SIGTERM keeps its usual effect until the script has shown that it saves."""
        optimizers = [each.optimizer for each in self._prepared_optimizers()]
        saves = self._folders or self.project_configuration.automatic_checkpoint_naming
        return bool(optimizers and saves and _frameworks.stop_requested(optimizers[-1]))

    def _note_stop(self, stepped: PreparedOptimizer) -> None:
        """After a SIGTERM, it makes the next forward pass save and exit. By then the script has
        ended this step, and has also begun the next, which is undone. If the script chooses the
        folders, or some ranks may have joined, its own next save_state() exits instead."""
        is_last = stepped is self._prepared_optimizers()[-1]
        if not (is_last and self._until_stop is None and self._is_stop_requested()):
            return
        has_one_folder = len(self._folders) == 2 and len({*self._folders}) == 1
        knows_folder = has_one_folder or self.project_configuration.automatic_checkpoint_naming
        if not knows_folder or _frameworks.is_joinable(stepped.optimizer):
            return
        undo = self._until_stop = ExitStack()
        undo.enter_context(
            torch.random.fork_rng([self.device] if self.device.type == "cuda" else [])
        )
        undo.enter_context(overriding(self, step=self.step))
        for loader in self._dataloaders:
            if getattr(loader, "use_stateful_dataloader", False):
                undo.enter_context(overriding(loader, dl_state_dict=loader.dl_state_dict))
        for model in self._models:
            undo.enter_context(model.register_forward_pre_hook(self._stop_if_due))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _stop_if_due(self, *_: object) -> None:
        if self._until_stop is not None and torch.is_grad_enabled():
            self._until_stop.close()
            self._until_stop = None
            self.save_state(self._folders[-1] if self._folders else None)

    def free_memory(self, *objects: Any) -> Any:
        self._checkpoints.follow(())
        return super().free_memory(*objects)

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
        self._checkpoints.finish()
        super().end_training()

    def _deliver(self, keeps_weights: bool = False) -> None:
        for prepared in self._prepared_optimizers():
            _frameworks.deliver_at_end(prepared.optimizer, keeps_weights)

    def _optimizer_files(
        self, folder: rank_files.Location
    ) -> Iterator[tuple[PreparedOptimizer, Path]]:
        for i, optimizer in enumerate(self._optimizers):
            if isinstance(optimizer, PreparedOptimizer):
                yield optimizer, Path(folder, f"{_numbered(OPTIMIZER_NAME, i)}.bin")

    @contextmanager
    def _saving(self, state_of: Callable[[SparseOptimizer], dict[str, Any]]) -> Iterator[None]:
        """Within this block, the prepared optimizers give the framework's files these states."""
        with ExitStack() as stack:
            for each in self._prepared_optimizers():
                stack.enter_context(overriding(each, state_to_save=state_of(each.optimizer)))
            yield

    @contextmanager
    def _consolidating(self, writes: bool, untrained: dict[str, torch.Tensor]) -> Iterator[None]:
        """Collective. Gathers the whole states on the ranks where `writes` is true. If they cannot
        be saved, it raises on all ranks."""
        if optimizers := [prepared.optimizer for prepared in self._prepared_optimizers()]:
            expect_consolidation(optimizers, writes, untrained)
        else:
            _frameworks.expect_in_memory(untrained)
        with self._saving(partial(whole_state, writes=writes)):
            yield


def _numbered(name: str, index: int) -> str:
    return f"{name}_{index}" if index else name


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
