# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import math
import weakref
from contextlib import contextmanager
from typing import Any, Callable, Iterable, Iterator, NamedTuple, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import JoinHook

from ._comm.consistency import expect_agreement
from ._model.groups import settings_of
from ._model.options import TORCH_FLAGS, not_given
from ._model.parameters import hidden_gradients, local
from ._model.plain_sharding import ByGroup, PlainSharding
from ._model.rank_local import RankLocal
from ._model.recipe import Recipe, describe, fit_to_groups, for_muon, options_of
from ._model.selection import Entry, entries_of
from ._optimizer import delivery
from ._optimizer.averaging import add_second_optimizer
from ._optimizer.checkpointer import Checkpointer
from ._optimizer.full_state import extend_full_state_dict
from ._optimizer.join_hook import Hook
from ._optimizer.micro_batches import MicroBatches
from ._optimizer.parameter_change import match_followers, train_new_parameters
from ._optimizer.regrouper import Regrouper
from ._optimizer.training import Training, on_own_device
from ._state.adamw import export_state
from ._state.dcp import extend_default_planner
from ._state.lone_saves import guard_torch_save
from ._step.gradient_queue import CANNOT_DROP
from ._step.repeat import take_repeated_step
from ._step.replica import Replica
from ._step.step import take_step
from ._step.worker import expect_no_capture
from ._torch import internals
from ._watch import loss_scale, torch_guards

Self = TypeVar("Self", bound="SparseOptimizer")


class _Regrouped(NamedTuple):
    step: int
    lost: list[int]


def _refuse_step(replaced: torch.optim.Optimizer, *_: object) -> None:
    if not replaced.state:  # else the run has switched back
        raise RuntimeError(
            "scape: this AdamW was replaced and would use one rank's gradient; step the optimizer "
            "that from_optimizer or the framework returned"
        )


def _followers_of(value: object, kind: type[Self]) -> list[Self]:
    """The argument `also_steps` as a list. Raises TypeError or ValueError, on this rank only."""
    given = [] if value is None else [*value] if isinstance(value, Iterable) else [value]
    for i, other in enumerate(given):
        if not isinstance(other, kind):
            raise TypeError(
                f"also_steps has a {type(other).__name__}, expected scape's optimizers; others "
                "join with average_gradients()"
            )
        if other in given[:i] or other._training.shares_step():
            raise ValueError("also_steps has an optimizer that already shares its step")
    return given


class SparseOptimizer(torch.optim.Optimizer):
    """In place of DistributedDataParallel and an optimizer: the model is not wrapped, `backward`
    sends nothing unless `overlap_backward` is set, and `step` takes every rank's own gradient and
    leaves equal weights on all.

    Every rank makes one with the same arguments, after `init_process_group`. All then have the
    weights of rank 0, except for rank-local ones.

    Pass `recipe="recommended"`, and keep the dense optimizer's learning rate and betas. `repr`
    shows the settings in effect. See docs/recipe.md in the repository.

    Args:
        params: as for torch.optim; float32, bfloat16 or float16, plain tensors or DTensors. Groups
            may have their own `lr`, `weight_decay`, `betas`, `eps`, `maximize` and `density`, and
            schedulers may change them, alike on all ranks: one that follows the loss needs the mean
            over the ranks. What needs no gradient is left alone until it does, and what is listed
            twice is stepped once. A group with `"damping": 0` is not damped.
        lr: learning rate. Take that of the dense optimizer.
        betas: decay of the running means of gradient and squared gradient. torch.optim has 0.999 for
            the second by default.
        eps: added to the root.
        weight_decay: decoupled.
        recipe: "recommended" chooses damping, a short sparsity warm-up, `delay` and on GPUs the
            host transport, in place of the defaults below. So call `deliver` at the end.
            "slow_links" also lowers `density` and `wire`, and wants twice the learning rate.
            "adaptive" lets the density follow the link, at the dense optimizer's learning rate.
            Options that you pass override it. It leaves off, and logs, a part that is impossible.
            `density=1` turns its damping, warm-up and delay off, and `damping=0` the last two. A
            resumed run keeps the saved settings that you do not pass, with or without a recipe.
        density: fraction of the parameters that are sent in a step; without damping, 1 is the dense
            optimizer. Tensors of one dimension are always sent.
        ramp_steps: the sparsity warm-up, in which the density falls from 1. If it is not given, it
            is 64, or none with `damping` or where everything is sent. With `damping=0`, a density
            below 1 needs it: three quarters of the run, with a ramp_power of 0.5.
        ramp_power: step t of that warm-up sends density ** ((t / ramp_steps) ** ramp_power). Below
            1 it leaves the high densities sooner, so that the same bytes pay for a longer one.
        max_grad_norm: clips the norm of the ranks' mean gradient, as `clip_grad_norm_` does behind
            DistributedDataParallel. Below a density of 1, or with quantization, it is the norm of
            what is sent, after each rank has clipped its own gradient to P times the limit.
            `math.inf` only measures it. The attribute of this name may be set between steps.
            `step` refuses gradients that torch's `clip_grad_norm_` has clipped.
        wire: "float4", "ternary", "float8", "bfloat16" or "float32", for every value sent. What
            rounding leaves out is sent later.
        process_group: the ranks that each have a copy of the model; all by default. Where it is
            split too, as by FSDP2, the ranks with the same model partition.
        model: give it, and its buffers and its parameters that are not trained here become those of
            rank 0 too, and errors and saved states name the parameters: give it always or never.
            It also lets the optimizer refuse other parameters that come to differ between ranks,
            and shows damping which matrices are transposed.
        block_length: 8 or 16 selects runs of so many neighbouring parameters (block top-k), which
            makes the step faster and the mask smaller, at some cost in loss. 1 selects singly.
        ranks_per_node: above 1, hierarchical sync. So many consecutive ranks of the whole job are a
            node, which may be a site of several hosts; "auto" makes each host a node. The ranks of
            `process_group` in one node average their gradients densely, and each syncs one node
            part sparsely with the other nodes. All nodes must have equally many. Not with FSDP2.
            Unless it is given, or if it is None, a recipe takes "auto" where the hosts allow that.
        overlap_masks: whether the next mask's all-gather may still run when `step` returns. NCCL
            can deadlock if another group is used meanwhile, so by default it may only where the
            optimizer uses the default group alone, or with `overlap_backward`. Results do not
            depend on it.
        pipeline_group: one rank of each pipeline stage, this one included. All stages then share
            one gradient norm and one decision to skip a step.
        lag: steps between the selection of a mask and its use. 0 gathers masks synchronously;
            values above 1 hurt convergence. A saved state needs the same lag.
        offload_residual: keeps the error-feedback residual, 4 bytes per parameter, in pinned host
            memory, which a step on a GPU then reads and writes over the bus.
        broadcast_buffers: as DistributedDataParallel's: each step gives all ranks rank 0's values
            of the persistent buffers of `model` that differ, such as BatchNorm's statistics.
            If rank 0 has no batch, the next rank with one takes its place. False makes all buffers
            rank-local, from the start.
        rank_local: the parameters and buffers of which each rank has its own, such as experts:
            tensors, modules, or their names in `model`, where `*` matches any text. What
            DistributedDataParallel is told to ignore counts too. They are never sent, parameters
            are updated with this rank's gradient, and the optimizer's state holds their values.
        overlap_backward: adds each gradient to the error-feedback residual as soon as the backward
            pass has made it, sends it and frees it; the top-k runs beside the next forward pass.
            That saves the gradients' memory, except under a GradScaler. All backward passes of a
            step but the last belong under `no_sync`, and reading or clearing `grad` before `step`
            raises RuntimeError. Needs a `lag` of 1 or more.
        buckets: in how many parts the parameters of each dtype and sharding are sent, each with its
            own top-k. With `overlap_backward` or a bfloat16 residual the default is 8, and fewer
            below 4 million parameters; otherwise there are none. Needs a `lag` of 1 or more.
        residual_dtype: "float32", or "bfloat16", which saves 2 bytes per parameter and needs a `lag`
            of 1 or more. torch's dtypes work too.
        split: for tensor or expert parallelism with plain tensors: maps a process group to the
            parameters of which each of its ranks has a part, listed as for `rank_local`. All other
            plain tensors count as copies on these ranks, and need equal gradients there.
        tied: likewise maps a group of pipeline stages to the parameters that each has a copy of,
            such as tied embeddings. Sum their gradients over the group before `step`; the copies
            then stay bitwise equal and count once in the norm. Needs `pipeline_group`.
        gradient_divide_factor: the sum of the replicas' gradients is divided by it. By default it
            is their number; 1 sums them. Rank-local gradients are not divided.
        also_steps: optimizers of this package for the parameters that have another
            `process_group`, such as experts. `step` steps them too, with this optimizer's
            `max_grad_norm` and `pipeline_group`, one norm and one decision to skip. Their own
            `step` may follow, and does nothing.
        save_mean_residual: a saved state holds the mean of the replicas' error-feedback residuals,
            sharded, in place of each one's own, so that it does not grow with the replicas. Saving
            then takes a dense reduce-scatter, and every rank calls `state_dict`. The running job
            keeps its bits; a resumed one gives each replica the mean, and is not bitwise the same.
        delay: 1 runs a step's exchange, update and top-k beside the next step, whose call applies
            its changes. No steady step then waits for the network, and gradients are taken at
            weights that are one step old. Call `deliver` at the end. Needs a `lag` of 1, and is
            not for rank-local parameters or `average_gradients`.
        delay_start: the first delayed step, counted from 0. By default `ramp_steps`. Without
            damping a delay early in a run costs loss, and warns.
        node_pg_options: NCCL's settings for the groups within a node, with `ranks_per_node`. By
            default they are those of `process_group`, like the timeout. CPUs ignore them.
        damping: the number of sharp directions, up to 32, that are shrunk in each matrix's gradient
            and change. If it is not given, it is 8, or 0 with `ramp_steps` or where everything is
            sent. It fades in during a sparsity warm-up, over at most 64 steps. With damping,
            sparsity and the delay can begin early, but the run no longer follows the dense
            optimizer's trajectory, and `max_grad_norm` applies to the damped mean. Vectors,
            rank-local parameters and a second optimizer's are not damped.
        transport: how GPUs send their sparse messages. With "host" they go through pinned memory
            and gloo, so that no kernel waits for a slow link. "nccl" insists on NCCL. By default
            the backend of `process_group` decides. Results do not depend on it.
        least_density: above 0, each step sends as much as the compute can hide: at least this, and
            at most `density`, also in the warm-up. Groups with a density of their own keep it.
            Results then depend on timing. Needs damping, and a `lag` of 1.
        densities: with `least_density`, step t takes entry t in place of a measured density. To
            repeat a run bitwise, pass the `report()["next_density"]` from before each of its steps.
        maximize: as in torch.optim.
        amsgrad: is not implemented, so True raises ValueError.
        differentiable: is not implemented, so True raises ValueError.
        foreach: chooses among torch's kernels, and has no effect here.
        fused: has no effect, like `foreach`.
        capturable: has no effect, like `foreach`.
    """

    _rule: str  # names the C++ update rule
    _gradient_name = "grad"  # an integration may name its trainer's own buffer
    _muon_defaults: dict[str, Any] | None = None  # SparseMuon adds these to the groups' defaults.

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        recipe: Recipe | None = None,
        density: float = not_given(0.1),
        ramp_steps: int | None = None,
        ramp_power: float = not_given(1.0),
        max_grad_norm: float | None = None,
        wire: str = not_given("float4"),
        process_group: dist.ProcessGroup | None = None,
        model: torch.nn.Module | None = None,
        block_length: int = not_given(1),
        ranks_per_node: int | str | None = not_given(1),
        overlap_masks: bool | None = None,
        pipeline_group: dist.ProcessGroup | None = None,
        lag: int = 1,
        offload_residual: bool = False,
        broadcast_buffers: bool = True,
        rank_local: Entry | Iterable[Entry] | None = None,
        overlap_backward: bool = False,
        buckets: int | None = None,
        residual_dtype: str | torch.dtype = "float32",
        split: ByGroup | None = None,
        tied: ByGroup | None = None,
        gradient_divide_factor: float | None = None,
        also_steps: SparseOptimizer | Iterable[SparseOptimizer] | None = None,
        save_mean_residual: bool = False,
        delay: int = not_given(0),
        delay_start: int | None = None,
        node_pg_options: dist.ProcessGroupNCCL.Options | None = None,
        damping: int = not_given(0, "<8, or 0 with ramp_steps or density=1>"),
        transport: str | None = None,
        least_density: float = not_given(0.0),
        densities: Iterable[float] = (),
        maximize: bool = False,
        amsgrad: bool = False,
        differentiable: bool = False,
        foreach: bool | None = None,
        fused: bool | None = None,
        capturable: bool = False,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("scape: call torch.distributed.init_process_group first")
        self.max_grad_norm, self._stepped_by_leader = max_grad_norm, False
        try:
            options = options_of(locals(), self._rule, self._gradient_name)
            declared = PlainSharding(split, tied, model)
            self._followers = _followers_of(also_steps, SparseOptimizer)
            own = RankLocal(model, entries_of(rank_local), not broadcast_buffers)
            defaults = {"lr": lr, "weight_decay": weight_decay, "betas": betas, "eps": eps}
            if amsgrad or differentiable:
                raise ValueError("scape: amsgrad and differentiable are not implemented")
            if maximize:
                defaults["maximize"] = True
            if self._muon_defaults is not None:
                options = for_muon(options)
                defaults.update(self._muon_defaults)
            super().__init__(params, defaults)
            options = fit_to_groups(options, self.param_groups)
        except (TypeError, ValueError) as error:
            expect_agreement([process_group], {}, error)  # raises here, and in the others' build()
            raise
        followers = [other._training for other in self._followers]
        self._own_training: Training = Training(self, options, own, declared, followers)
        self._regrouper = Regrouper(self._training)
        self._micro_batches = MicroBatches(self._training)
        self._checkpointer = Checkpointer(self._training, self._regrouper.note_loaded)
        self._training.build(process_group)
        match_followers(self._training)
        extend_default_planner()
        extend_full_state_dict()
        guard_torch_save()

    def __repr__(self) -> str:
        name, _, groups = super().__repr__().partition("\n")
        is_made = hasattr(self, "_own_training")
        return "\n".join([name, *([describe(self._training.options)] if is_made else []), groups])

    @property
    def _training(self) -> Training:
        # The garbage collector clears weak references before a script's finalizer may save.
        if self._own_training.optimizer is None:
            self._own_training.owner = weakref.ref(self)
        return self._own_training

    @property
    def _replica(self) -> Replica:
        return self._training.replica

    @classmethod
    def from_optimizer(
        cls: type[Self],
        optimizer: torch.optim.AdamW,
        *,
        recipe: Recipe | None = None,
        **options: Any,
    ) -> Self:
        """Takes the place of a torch.optim.AdamW, also in the middle of a run. Every rank calls it.

        Both then share `param_groups`, so schedulers keep working. The moments move here and leave
        `optimizer` empty; it refuses to step until it has loaded a state. `recipe` and `options` are
        the keyword arguments of this class.
        """
        if not isinstance(optimizer, torch.optim.AdamW):
            raise TypeError(f"scape: expected a torch.optim.AdamW, got {type(optimizer).__name__}")
        names = ("lr", "betas", "eps", "weight_decay")
        if given := [name for name in (*names, *TORCH_FLAGS) if name in options]:
            raise TypeError(f"scape: {given[0]} comes from the optimizer's groups; set it there")
        if recipe is not None:
            options["recipe"] = recipe
        lr, betas, eps, weight_decay = (optimizer.defaults[name] for name in names)
        self = cls(optimizer.param_groups, lr, (*map(float, betas),), eps, weight_decay, **options)
        self.param_groups = optimizer.param_groups
        if optimizer.state:
            self.load_state_dict(optimizer.state_dict())
            optimizer.state.clear()
        optimizer.register_step_pre_hook(_refuse_step)
        internals.mark_stepped(optimizer)
        return self

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("scape: an optimizer cannot be copied or pickled; use state_dict()")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """As in torch.optim. All ranks must add or unfreeze parameters before the same step.

        That step gives them rank 0's weights, and moves the other parameters' state to new shards,
        through host memory. It raises on all ranks if a new parameter is invalid on one, and then
        changes nothing. Invalid options of the group raise ValueError here."""
        if hasattr(self, "_training") and isinstance(param_group, dict):
            settings_of({**self.defaults, **param_group}, self._training.options.density)
        super().add_param_group(param_group)

    @on_own_device
    def average_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Does for a second optimizer, such as Muon, what DistributedDataParallel did: from now on
        its gradients are averaged densely before each of its steps. Every rank calls it, once.
        Rank-local parameters keep their own values and gradients.

        With `max_grad_norm` or a GradScaler, call scape's `step` first, after the same backward
        pass: it then clips the gradients of both by their joint norm. When scape skips a step, or
        the averaged gradients are not finite, they are set to None, so that `optimizer` skips too.
        On GPUs its step waits for the device to find out. A recipe's delay is turned off.
        """
        add_second_optimizer(self._training, optimizer, isinstance(optimizer, SparseOptimizer))

    @property
    def overlap_backward(self) -> bool:
        """The argument of this name."""
        return self._training.options.overlap_backward

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """With `overlap_backward`, backward passes inside only accumulate and send nothing. Without
        it no backward pass sends anything, and this has no effect."""
        hooks = [opt._training.hooks for opt in (self, *self._followers) if opt.overlap_backward]
        for each in hooks:
            each.accumulating += 1
        try:
            yield
        finally:
            for each in hooks:
                each.accumulating -= 1

    @torch.compiler.disable
    def micro_batches(self, count: int, shares: Iterable[float] | None = None) -> Iterator[int]:
        """Divides a step's `count` micro-batches among the ranks by their measured speeds, and
        yields the indices below `count` that this rank computes. It may get none.

        Every rank calls it once before each `step`, with the same arguments. In the loop, call
        `backward` on the micro-batch's mean loss, without dividing that by `count` and without
        `no_sync`. The step then uses the mean gradient of all `count` micro-batches. A loop may take
        indices ahead, as a DataLoader does, if it runs one backward pass for each. Any other pass
        outside the loop is refused, unless this optimizer's `zero_grad` has discarded the batch.

        The ranks of a node or an FSDP2 group get equally many, so `count` must be a multiple of
        their number. Tensor-parallel ranks and pipeline stages get the same indices. The call sends
        nothing. On a GPU it waits only for the third last step.

        Args:
            count: the number of micro-batches in the global batch.
            shares: one number per rank of `process_group`, which takes the place of its speed. The
                run is then bitwise repeatable.

        Raises:
            ValueError: if `count` cannot be divided, or `shares` is invalid.
            RuntimeError: if the step already has gradients.
        """
        return self._micro_batches.begin(count, shares, self.no_sync)

    def join_hook(
        self, scheduler: Any = None, divide_by_initial_world_size: bool = True, **_: Any
    ) -> JoinHook:
        """Lets torch's `Join([optimizer], scheduler=...)` handle ranks with unequally many batches.
        A rank that has run out takes the others' steps without gradients, at their learning rates.
        When the block ends, all ranks get the last one's values of the parameters and buffers that
        differ, which needs `model` for those that are not trained.

        Args:
            scheduler: one or several, which catch up with the furthest rank's when the block ends.
                Without it, all ranks keep using the hyperparameters of the active rank that has
                missed the fewest steps.
            divide_by_initial_world_size: False averages over the active ranks alone.

        Raises:
            ValueError: after `average_gradients`, or for that average with `overlap_backward`.
        """
        return Hook(self._training, scheduler, divide_by_initial_world_size)

    @property
    def join_device(self) -> torch.device:
        """The device of Join's own messages."""
        return self._replica.replicas.carrier

    @property
    def join_process_group(self) -> dist.ProcessGroup:
        """The process group of Join's own messages."""
        return self._replica.replicas.group or dist.group.WORLD

    def zero_grad(self, set_to_none: bool = True) -> None:
        """As in torch.optim. With `overlap_backward`, it raises RuntimeError between a backward
        pass and `step`, and changes nothing."""
        in_step = self._replica.in_step and not self._replica.interrupted
        if self._gradient_name != "grad" and in_step and not self._replica.queue.is_abandoned():
            raise RuntimeError(
                f"scape: zero_grad() came between a backward pass and step(). {CANNOT_DROP}"
            )
        torch_guards.report_cleared(self, set_to_none)
        super().zero_grad(set_to_none)
        self._training.norm_reads.note_zeroed()
        for other in self._followers:
            other.zero_grad(set_to_none)
        self._micro_batches.note_zeroed()

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Every rank calls it. All skip the step if one has an Inf or a NaN in its gradient. The
        step does not count for a parameter without a gradient on any rank: that only receives
        changes that were not sent yet, and none while it is frozen."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        try:
            self._take_step()
        except BaseException:
            loss_scale.drop_arguments(self)
            raise
        return loss

    @torch.compiler.disable
    def deliver(self) -> None:
        """With `delay`, applies the changes of the step in flight, also those of `also_steps`: for
        the last evaluation and the final model. Every rank calls it, between steps. Training may go
        on, and its next gradient is taken at the new weights. Without such a step it does nothing.
        A tensor that the script has written to since that step, as by pruning or loading, stays as
        it is."""
        delivery.deliver(self._training)

    @torch.no_grad()
    @on_own_device
    def flush(self, lr_scale: float = 0.25) -> None:
        """For the end of a run: delivers what error feedback still holds. Every rank calls it,
        between steps. It clears the gradients, and sends every coordinate once; only the
        quantization error of that remains. Training may go on. Like `deliver`, it leaves the tensors
        as they are that the script has written to since the last step. It counts as a step.

        It uses `lr_scale` times the groups' learning rates. At 1, all stale coordinates take their
        whole steps at once, and together they overshoot."""
        if not 0 <= lr_scale < math.inf:
            raise ValueError(f"scape: lr_scale is {lr_scale}, expected 0 or more")
        self._training.expect_no_leader("flush()")
        expect_no_capture(self._training.device)
        optimizers = [self, *self._followers]
        for optimizer in optimizers:
            optimizer._replica.expect_working()
            optimizer._replica.settle("flush()")
        self.deliver()
        edited = [delivery.edited_tensors(optimizer._training) for optimizer in optimizers]
        self.zero_grad()
        for slots in edited:
            delivery.keep(slots)
        with hidden_gradients([p for opt in optimizers for p in opt._training.parameters]):
            self._step_all(scaled=False, flush=True, lr_scale=lr_scale)
        for optimizer, slots in zip(optimizers, edited):
            optimizer._replica.edits.after_delivery(slots)

    @on_own_device
    def state_dict(self) -> dict[str, Any]:
        """This rank's part of the state, which is what torch.distributed.checkpoint wants from each
        rank; on one that `consolidate_state_dict` chose, the whole state. Pickling rank 0's part,
        as `torch.save` does, waits for the other ranks to pickle theirs, or raises RuntimeError.

        With `save_mean_residual` every rank calls it, unless all have called it or
        `consolidate_state_dict` since the last step.

        After a PeerError it gives what this rank has left, without communication. See
        `load_state_dict`."""
        return self._checkpointer.state_dict(super().state_dict)

    @on_own_device
    def load_state_dict(self, state_dict: dict[str, Any] | list[dict[str, Any]]) -> None:
        """Restores what `state_dict` gave: this rank's part, or the whole state, which may be of
        another number of ranks. Tensors are matched by name, so the options for buckets and nodes
        and the parameters' memory formats may differ. Also takes the state of a
        torch.optim.AdamW, after which a sparsity warm-up and the bases of damping begin anew.
        The saved run's settings replace those that the script has not passed. If the script names
        another recipe, the saved learning rates are scaled as that recipe needs.

        Every rank calls it, after loading the model's weights, since it restores this rank's own
        values of rank-local tensors. Where one rank cannot load its part, all raise ValueError and
        go on as they were. The next step or `deliver` applies a delayed step that was in flight.

        A list of several ranks' parts stands for the whole state. It may lack some only if one was
        saved after a PeerError: the moments of the missing ranks then restart, with a warning, a
        step in flight is dropped, and all ranks get rank 0's weights."""
        self._checkpointer.load_state_dict(state_dict, super().load_state_dict)

    @on_own_device
    def consolidate_state_dict(self, to: int = 0) -> None:
        """Brings the state of all ranks to rank `to` of the group, whose `state_dict` is then the
        whole one, until the next step. Every rank calls it."""
        self._checkpointer.consolidate_state_dict(to)

    def release_consolidated_state(self) -> None:
        """Frees what `consolidate_state_dict` gathered, without waiting for the next step."""
        self._replica.saved.whole_state, self._replica.saved.is_consolidated = None, False

    def regroup(
        self, process_group: dist.ProcessGroup | None, *, leave: bool = False
    ) -> _Regrouped:
        """Goes on with other ranks: after a `PeerError`, for a planned exit, or with a newcomer.
        All ranks of the new `process_group` call it, which means what the constructor's does. They
        then have the same weights, buffers and options of their groups, and no gradients.

        A rank with `leave` hands its state over and is no member afterwards. A newcomer makes its
        optimizer on a group of its own replica, and calls this before its first step.

        Returns:
            `step`, the number of steps taken or skipped, from which to go on, and `lost`, the ranks
            of the old group whose moments and error-feedback residual are gone.

        Raises:
            PeerError: if a rank fails meanwhile. Call it again with a newer group.
            ValueError: on a rank with another model, other options or another run. The others warn,
                and go on without it.
        """
        result = self._regrouper.regroup(process_group, leave, None)
        return _Regrouped(result.step, result.lost)

    @torch.compiler.disable  # compiled, it would lose the self of _core's methods
    @torch.no_grad()
    @on_own_device
    def _take_step(self) -> None:
        found_inf, self._training.found_inf = self._training.found_inf, None
        if self._training.leader is None:
            expect_no_capture(self._training.device)
            self._training.order.note_step()
            for optimizer in self, *self._followers:
                optimizer._replica.arrive()
            scaled = found_inf is not None or hasattr(self, "found_inf")
            self._step_all(scaled, overflow=self._agreed_overflow() if found_inf is None else None)
            for optimizer in self._followers:
                optimizer._stepped_by_leader = True
                internals.mark_stepped(optimizer)
        elif not self._stepped_by_leader:
            self._training.expect_no_leader("step()")
        self._stepped_by_leader = False
        if found_inf is not None:
            found_inf.copy_(self._replica.overflowed())

    def _agreed_overflow(self) -> torch.Tensor | None:
        """Returns whether the GradScaler of any rank has found an overflow, or None if the step
        needs no such flag. Buckets and a delay add a rank's gradient to its residual before the
        step learns of the others' gradients."""
        training, replica = self._training, self._replica
        has_agreed, training.has_agreed = training.has_agreed, False
        needs_flag = replica.delays() or any(o._replica.queue for o in (self, *self._followers))
        if (found := getattr(self, "found_inf", None)) is None or not needs_flag:
            return None
        flag = torch.zeros((), device=training.device).add_(found)
        if not has_agreed:
            if not self._can_ask_ranks():
                return None
            self._any_rank({training.device: flag})
            training.has_agreed = False
        return flag != 0

    def _can_ask_ranks(self) -> bool:
        """Whether all ranks run a GradScaler for this step, and none has sent a gradient yet."""
        training, replica = self._training, self._replica
        return training.all_scale and not (
            replica.repeats or training.attendance or replica.in_step
        )

    def _step_all(
        self,
        scaled: bool,
        flush: bool = False,
        lr_scale: float = 1,
        overflow: torch.Tensor | None = None,
    ) -> None:
        optimizers = [self, *self._followers]
        if take_repeated_step([opt._replica for opt in optimizers]):
            return
        self._micro_batches.before_step()
        if not (self._training.may_begin_step() and self._training.notify_join()):
            self._training.raise_join_termination()
        for optimizer in () if flush else optimizers:
            train_new_parameters(optimizer._training)
        requests = [opt._training.request_step(scaled, lr_scale) for opt in optimizers]
        for optimizer in optimizers:
            optimizer._checkpointer.end_overwrite_warning()
        max_norm, attendance = self._training.max_norm(), self._training.attendance
        if attendance is not None:
            requests, max_norm = attendance.follow(requests, max_norm)
        waits = False
        for optimizer, request in zip(optimizers, () if flush else requests):
            waits |= optimizer._training.before_step(request.settings)
        take_step(requests, max_norm, getattr(self, "grad_scale", None), flush, waits, overflow)
        for optimizer in optimizers:
            if attendance is not None:
                optimizer._replica.set_shares(attendance.shares)
            optimizer._training.resets = 0
            optimizer._training.norm_reads.note_step(optimizer._training.parameters)
        self._training.announce_end_of_warm_up()
        self._training.advise_adaptive()
        for audit in (optimizer._replica.audit for optimizer in optimizers):
            if audit.may_wait:
                audit.expect_equal_hyperparameters()

    @on_own_device
    def _any_rank(self, found: dict[torch.device, torch.Tensor]) -> None:
        """For GradScaler: a flag that is set on one rank is set on all then. Under Join only the
        step can tell, so the flag is clear until that has run."""
        self._replica.expect_working()
        device = self._replica.replicas.memory.device
        flag = found.setdefault(device, torch.zeros((), device=device))
        if self._can_ask_ranks():
            for other in self._followers:
                other._replica.local.expect_gradients()
                for bucket in other._replica.parameter_sets:
                    bucket.table.expect_gradients()
            tensors = self._training.tensors_of_followers()
            gradients = (p.grad for p in tensors if p.grad is not None)
            for gradient in map(local, gradients):
                flag += ~gradient.to_dense().isfinite().all()
            self._training.order.note_step()
            self._replica.any_rank(flag)
            self._training.has_agreed = True
        else:
            self._training.found_inf = flag.zero_()

    def gradient_norm(self) -> torch.Tensor:
        """report()["gradient_norm"] as a new tensor on the weights' device. It waits only for a
        run's first step, if that is delayed."""
        norm = self._replica.gradient_norm()
        return norm.zero_() if self._training.has_skipped_by_norm(norm) else norm

    @on_own_device
    def report(self) -> dict[str, float]:
        """Of the last step, for any logger: its number from 0, the fraction of the parameters that was
        sent, the bytes that this rank received, whether it was skipped and how many were so far, the
        norm of the mean gradient (0 if skipped or without max_grad_norm), and the times below.
        On GPUs it waits for the step. With `delay` it describes the last step that was delivered,
        and does not wait for the one in flight. Until a step has been delivered, it waits for the
        norm of that one.

        "wait_ms" is how long training stood still for the step's communication and for the saves
        before it, and "total_wait_ms" the sum of those. "late_rank" is the rank of `process_group`,
        or the node, that had its gradient last, "late_ms" after the first; -1 if none was later.
        "transfer_ms" is how long the communication took from then on, and "link_mbit_per_s" what
        this rank received in that time. See docs/waiting.md in the repository.

        With `least_density`, "next_density" is that of the step that the script takes next.
        After `micro_batches`, "micro_batches_0", "micro_batches_1" and so on are the ranks' counts.
        With `ranks_per_node`, "bytes" came from other nodes, and "node_bytes" and "node_ms" are of
        the dense collectives within the node.

        Below a density of 1, or with quantization, the norm is an estimate: that of what was sent,
        kept within the range that the ranks' own norms before clipping allow. If a script skips
        steps because of it, it is 0 until the next step."""
        report = self._replica.report()
        if (norm := report["gradient_norm"]) and self._training.has_skipped_by_norm(norm):
            report["gradient_norm"] = 0.0
        return report

    def memory(self) -> dict[str, int]:
        """Bytes on this rank, besides the model's weights and gradients. With `offload_residual`,
        "residual" is in host memory. So is "pinned", which only GPUs that send through the host
        have."""
        return self._replica.memory()


internals.set_step_unscales(SparseOptimizer, True)


class SparseAdamW(SparseOptimizer):
    __doc__ = f"AdamW (arXiv 1711.05101). {SparseOptimizer.__doc__}"
    _rule = "adamw"

    @on_own_device
    def adamw_state_dict(self) -> dict[str, Any]:
        """The whole state, as torch.optim.AdamW loads it. Every rank calls it and gets it.

        AdamW has no place for the error-feedback residual and the master weights, which are left
        out. The moments are float32 and on the CPU; those of DTensors are sharded like them.
        Those of rank-local parameters are this rank's. With `delay`, call `deliver` first."""
        replica, options = self._training.settle("adamw_state_dict()"), self._training.options
        # A script that has not asked for a framework's delay does not know of deliver().
        entries = export_state(replica, options.choices.is_default and options.has_chosen("delay"))
        packed = torch.optim.Optimizer.state_dict(self)["param_groups"]
        state = {
            i: entries[p]
            for group, numbered in zip(self.param_groups, packed)
            for p, i in zip(group["params"], numbered["params"])
            if p in entries
        }
        return {"state": state, "param_groups": packed}


class SparseAdamS(SparseOptimizer):
    __doc__ = f"AdamS (arXiv 2505.16363). {SparseOptimizer.__doc__}"
    _rule = "adams"
