# SPDX-License-Identifier: Apache-2.0
"""Builds the optimizer from its groups, and follows a script's changes to them."""

from __future__ import annotations

import weakref
from contextlib import nullcontext
from functools import wraps
from typing import Any, Callable, Iterable, NamedTuple, TypeVar, cast

import torch
import torch.distributed as dist

from ._comm import topology
from ._comm.communicator import Communicator, PeerError, expect_backend
from ._comm.consistency import expect_agreement
from ._comm.private_groups import PrivateGroups, end_abandoned
from ._engine.engine import expect_kernels, first_delayed_step
from ._model.arguments import check_arguments, check_delay, check_divide_factor, engine_buckets
from ._model.groups import Settings, settings_of, unsupported
from ._model.inventory import ModelInventory
from ._model.parallel import ModelParts, is_distributed
from ._model.parameters import local, with_placeholders
from ._model.plain_sharding import ByGroup, PlainSharding
from ._model.rank_local import RankLocal
from ._model.selection import Entry, entries_of
from ._regroup.lineage import Lineage, random_id
from ._state.dcp import extend_default_planner
from ._state.format import KEY
from ._state.local import OverwriteWarning
from ._step import loss_scale
from ._step.audit import Audit, listed
from ._step.backward import BackwardHooks, displace_others
from ._step.compiled_graphs import CompiledGraphs
from ._step.delay import TailGroups
from ._step.gradient_queue import GradientQueue, Observer
from ._step.group_tracker import GroupTracker
from ._step.joint import Member, expect_joinable, optimizers_of
from ._step.local_optimizer import LocalOptimizer
from ._step.private_parts import PrivateParts
from ._step.replica import Replica

Method = TypeVar("Method", bound=Callable[..., Any])


class OwnGroups(NamedTuple):
    """The process groups that an optimizer has to itself, where it needs them."""

    private: PrivateGroups | None = None
    tail: TailGroups | None = None
    parts: PrivateParts | None = None  # once it has regrouped


def on_own_device(method: Method) -> Method:
    """Kernels and NCCL use the current GPU, which a script may have changed. A PeerError
    interrupts the optimizer."""

    @wraps(method)
    def guarded(self: OptimizerBase, *args: Any, **kwargs: Any) -> Any:
        device = self._inventory.device
        with torch.cuda.device(device) if device.type == "cuda" else nullcontext():
            try:
                return method(self, *args, **kwargs)
            except PeerError as error:
                self._replica.note_failure(error)
                raise

    return cast(Method, guarded)


class OptimizerBase(torch.optim.Optimizer):
    """The constructor of `SparseOptimizer`, and what its step and its state dict share."""

    _rule: str  # names the C++ update rule
    _gradient_name = "grad"  # an integration may name its trainer's own buffer
    _leader: weakref.ref[OptimizerBase] | None = None
    _groups = OwnGroups()

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        density: float = 0.1,
        ramp_steps: int | None = None,
        ramp_power: float = 1.0,
        max_grad_norm: float | None = None,
        wire: str = "float4",
        process_group: dist.ProcessGroup | None = None,
        model: torch.nn.Module | None = None,
        block_length: int = 1,
        ranks_per_node: int | str = 1,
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
        also_steps: OptimizerBase | Iterable[OptimizerBase] | None = None,
        save_mean_residual: bool = False,
        delay: int = 0,
        delay_start: int | None = None,
        node_pg_options: dist.ProcessGroupNCCL.Options | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("scape: call torch.distributed.init_process_group first")
        self.max_grad_norm = max_grad_norm
        self._options: dict[str, Any] = {
            "rule": self._rule,
            "density": density,
            "ramp_steps": -1 if ramp_steps is None else ramp_steps,
            "ramp_power": ramp_power,
            "beta1": betas[0],
            "beta2": betas[1],
            "epsilon": eps,
            "wire": str(wire),
            "block_length": block_length,
            "lag": lag,
            "offload_residual": bool(offload_residual),
            "residual_dtype": str(residual_dtype).removeprefix("torch."),
            "delay": delay,
            "delay_start": -1 if delay_start is None else delay_start,
        }
        self._gradient_observers: list[Observer] = []
        self._hooks: BackwardHooks | None = None
        self._found_inf: torch.Tensor | None = None  # GradScaler's, for the step to write
        self._overwrite_warning: OverwriteWarning | None = None
        self._process_group, self._pipeline_group = process_group, pipeline_group
        self._ranks_per_node, self._overlap_masks = ranks_per_node, overlap_masks
        self._divide_factor, self._followers = gradient_divide_factor, []
        self._stepped_by_leader, self._saves_mean = False, save_mean_residual
        error = None
        try:
            check_arguments(self._options, model)
            check_delay(delay, delay_start, lag)
            check_divide_factor(gradient_divide_factor)
            self._node_options = topology.checked_options("node_pg_options", node_pg_options)
            if not isinstance(save_mean_residual, bool):
                raise TypeError(
                    f"save_mean_residual is {save_mean_residual!r}, expected True or False"
                )
            own_buffer = self._gradient_name != "grad"
            self._buckets = engine_buckets(buckets, overlap_backward, self._options, own_buffer)
            self._declared = PlainSharding(split, tied, model)
            self._followers = optimizers_of(also_steps, OptimizerBase, OptimizerBase._shares_step)
            if overlap_backward:
                self._hooks = BackwardHooks(self._queue_for, self._defers)
            self._rank_local = RankLocal(model, entries_of(rank_local), not broadcast_buffers)
            defaults = {"lr": lr, "weight_decay": weight_decay, "betas": betas, "eps": eps}
            super().__init__(params, defaults)
        except (TypeError, ValueError) as e:
            error = e
        self._build(error)
        extend_default_planner()

    def _shares_step(self) -> bool:
        return bool(self._followers) or self._led_by() is not None

    def _led_by(self) -> OptimizerBase | None:
        """The optimizer that has this one in `also_steps`."""
        return self._leader and self._leader()

    def _max_norm(self) -> float:
        return float((self._led_by() or self).max_grad_norm or 0)

    def _as_member(self, parts: ModelParts) -> Member:
        overlaps = self._hooks is not None
        return Member(parts, overlaps, self.max_grad_norm, first_delayed_step(self._options))

    def _tensors_of_followers(self) -> set[torch.Tensor]:
        return {p for other in self._followers for g in other.param_groups for p in g["params"]}

    def _option_facts(self) -> dict[str, Any]:
        """The constructor's arguments that all replicas must share for good."""
        facts = dict(self._options)
        facts["overlap_backward"], facts["buckets"] = self._hooks is not None, self._buckets
        facts["gradient_divide_factor"] = self._divide_factor and float(self._divide_factor)
        facts["the number of optimizers in also_steps"] = len(self._followers)
        facts["save_mean_residual"] = self._saves_mean
        facts["broadcast_buffers"] = not self._rank_local.all_buffers
        return facts

    def _build(self, error: Exception | None = None) -> None:
        """Collective. Takes over what the groups list, or raises on all ranks if one cannot."""
        group, ranks_per_node = self._process_group, self._ranks_per_node
        facts = {**self._options, "max_grad_norm": self.max_grad_norm or 0.0}
        facts["ranks_per_node"] = ranks_per_node
        try:
            if error is not None:
                raise error
            facts.update(self._option_facts())
            for g, values in enumerate(self._settings()):
                facts.update({f"{name} of group {g}": x for name, x in values._asdict().items()})
            declared, elsewhere = self._declared, self._tensors_of_followers()
            inventory = ModelInventory(self.param_groups, self._rank_local, group, declared, elsewhere)
            for p in inventory.entries:
                p.gradient_name = self._gradient_name
            if self._options["delay"] and inventory.local:
                raise ValueError(
                    f"delay cannot train the rank-local {listed([p.name for p in inventory.local])}, "
                    "whose update would wait for the gradient norm and the decision to skip; "
                    "give them to an optimizer of their own"
                )
            expect_backend(group, inventory.device)
            if inventory.device.type == "cuda":
                expect_kernels()
            split = (p.tensor for p in inventory.synced if p.split_over())
            topology.check_request(ranks_per_node, any(map(is_distributed, split)), group)
            facts.update(inventory.facts())
            parts = ModelParts(group, self._pipeline_group)
            parts.include((p.tensor for p in inventory.synced), declared.split_groups)
            declared.check_groups(group, parts.pipeline)
            for other in self._followers:
                expect_joinable(self._as_member(parts), other._as_member(other._replica.parts))
        except (TypeError, ValueError) as e:
            error = e
        expect_agreement([group], facts, error)
        stages = [] if parts.pipeline is None else [parts.pipeline]
        try:
            node_size = topology.node_size(ranks_per_node, group)
        except ValueError as e:
            error = e
        expect_agreement([*declared.split_groups, *stages], {}, error)
        nodes = {"the number of replicas per node": node_size}  # else copies would drift apart
        delayed = {"the first delayed step": first_delayed_step(self._options)}
        expect_agreement(stages, {"max_grad_norm": self.max_grad_norm, **delayed})
        expect_agreement(declared.split_groups, {**inventory.split_facts(), **nodes, **delayed})
        for tied in declared.tied_groups:
            options = {**self._options, "buckets": self._buckets, **nodes}
            expect_agreement([tied], {**inventory.tied_facts(tied), **options})
        for other in self._followers:
            other._leader, other._replica.parts.stage = weakref.ref(self), parts.stage
        if (leader := self._led_by()) is not None:
            parts.stage = leader._replica.parts.stage

        displace_others(self._hooks, (p.tensor for p in inventory.entries))
        end_abandoned(group, inventory.device)
        replicas = Communicator(group, inventory.device)
        self._inventory, self._node_size = inventory, node_size
        private = tail = None
        if self._hooks is not None or self._options["delay"]:
            private = PrivateGroups(group, self._node_size, inventory.device, self._node_options)
        if self._options["delay"]:
            tail = TailGroups(group, node_size, parts, inventory.device, None, self._node_options)
        self._groups = self._groups._replace(private=private, tail=tail)
        own = LocalOptimizer(inventory.local, self._rank_local, self._rule, replicas)
        self._start(replicas, parts, own, placeholders=False)
        job = torch.tensor(random_id(), device=inventory.device)
        replicas.broadcast_all([job, *map(local, inventory.others.values())])
        self._lineage = Lineage.begin(int(job))
        self._node = self._lineage.job, replicas.rank // node_size  # for good
        self._warn_of_ignored_options()
        if unknown := self._rank_local.unknown_marks():
            self._audit.warn(
                f"DDP's list of what to ignore has {listed(unknown)}, which is no parameter or "
                "buffer and has no effect; rank_local also takes modules and patterns"
            )
        self._has_state, self._removed_entries = False, 0
        self._consolidated: dict[str, Any] | None = None
        self.state.clear()
        # The moments are sharded, so these are placeholders. Removing one resets a parameter.
        self.state.update({p.tensor: {KEY: 0} for p in self._parameters})
        hooked = self._hooks is not None and self._gradient_name == "grad"
        self._graphs = CompiledGraphs(self._replica.parameter_sets, overlap=hooked)
        self._watch_parameters()

    def _start(
        self, replicas: Communicator, parts: ModelParts, own: LocalOptimizer, placeholders: bool
    ) -> None:
        """Collective. Makes the buckets, with a state before the first step."""
        overlap_masks = self._overlap_masks
        if overlap_masks is None and self._followers and self._groups.private is None:
            overlap_masks = False  # their groups are used next
        if hasattr(self, "_replica"):
            self._replica.settle("loading a state")
            if self._replica.regrouped:
                overlap_masks = self._replica.overlap_masks
        sync = self._make_replica(replicas, parts, own, self._groups, placeholders, overlap_masks)
        sync.start({**self._options, "max_norm": self.max_grad_norm or 0.0}, self._settings())
        self._use(sync, self._groups, placeholders)

    def _make_replica(
        self,
        replicas: Communicator,
        parts: ModelParts,
        own: LocalOptimizer,
        groups: OwnGroups,
        placeholders: bool,
        overlap_masks: bool | None,
    ) -> Replica:
        """Collective. It has no engines yet, and the optimizer does not change."""
        inventory = self._inventory
        synced = with_placeholders(inventory.entries, inventory.synced) if placeholders else inventory.synced
        elsewhere = self._tensors_of_followers()
        audited = parts if groups.parts is None else groups.parts.parts
        audit = Audit(replicas, audited, synced, self._rank_local, self._declared, elsewhere)
        divisor = (self._divide_factor or replicas.size) / replicas.size
        how = self._node_size, overlap_masks, self._buckets, groups.private, divisor
        beside = self._hooks is not None, groups.tail
        sync = Replica(synced, own, replicas, parts, audit, *how, *beside, self._node_options)
        if groups.parts is not None:
            sync.note_regrouped(groups.parts)
        return sync

    def _use(self, sync: Replica, groups: OwnGroups, placeholders: bool) -> None:
        if hasattr(self, "_replica"):
            sync.wants_change = self._replica.wants_change
            for second in self._replica.second:
                sync.add_second(second)
        if self._hooks is not None:
            sync.queue.observers = self._gradient_observers
        self._replica: Replica = sync
        self._audit, self._groups, self._placeholders = sync.audit, groups, placeholders
        own = sync.local
        self._parameters = [p for p in (*self._inventory.synced, *own.parameters) if not p.placeholder]
        self._listing = GroupTracker(self.param_groups, sync.parameter_sets, own.parameters)

    def _settings(self) -> list[Settings]:
        return [settings_of(group, self._options["density"]) for group in self.param_groups]

    def _watch_parameters(self) -> None:
        if self._hooks is not None and not self._hooks.displaced:
            self._hooks.watch(self._replica.queue)

    @on_own_device
    def _queue_for(self, tensor: torch.Tensor) -> GradientQueue | None:
        """Begins a step with the first gradient of a backward pass. None leaves it in `grad`."""
        if self._replica.interrupted:
            return None
        if not self._has_state and self._listing.follow(self.param_groups) is not None:
            return None  # step() builds the optimizer anew, which changes weights
        self._follow_changes()
        if not any(p.tensor is tensor and p.listed for p in self._parameters):
            return None
        self._listing.expect_frozen()
        self._graphs.check()
        self._replica.begin(self._settings(), self._max_norm(), loss_scale.current())
        self._has_state, self._consolidated = True, None
        return self._replica.queue

    @on_own_device
    def _defers(self, error: PeerError) -> bool:
        """Other ranks of the replica would wait for a backward pass that has raised."""
        self._replica.note_failure(error)
        return self._replica.regrouped

    def _add_gradient(self, tensor: torch.Tensor) -> None:
        """For an integration with a buffer of its own, once that has a parameter's whole gradient."""
        queue = self._replica.queue if self._replica.in_step else self._queue_for(tensor)
        if queue is not None and (k := queue.places.get(id(tensor))) is not None:
            queue.add(k, last=True)

    def _follow_listing(self) -> None:
        if (unknown := self._listing.follow(self.param_groups)) is not None:
            if self._has_state:
                raise RuntimeError(
                    f"scape: {unknown} is new, or has another shape, dtype or sharding; make a new "
                    "optimizer with it"
                )
            self._build()

    def _follow_changes(self) -> None:
        """Of the groups' lists of parameters, and of `state`."""
        self._follow_listing()
        for bucket in self._replica.parameter_sets:
            for i, p in enumerate(bucket.parameters):
                if p.listed and not self.state.get(p.tensor):
                    self.state[p.tensor] = {KEY: 0}
                    self._replica.settle(f"removing the entry of '{p.name}' from opt.state")
                    bucket.forget(i)
                    self._removed_entries += 1
                    self._consolidated = None
        for p in self._replica.local.parameters:
            if p.listed and not self.state.get(p.tensor):
                self._replica.local.load(p, {})
                self.state[p.tensor] = {KEY: 0}
                self._consolidated = None

    def _warn_of_ignored_options(self) -> None:
        for g, group in enumerate(self.param_groups):
            for option in unsupported(group):
                names = listed([p.name for p in self._parameters if p.group == g])
                self._audit.warn(f"group {g} ({names}) is trained without its {option}")
        parts = self._replica.parts
        if self.max_grad_norm and parts.stage is None and parts.has_other_stages():
            self._audit.warn(
                "max_grad_norm and skipped steps do not cover all ranks of the job; if the others "
                "hold other pipeline stages of this model, pass pipeline_group"
            )

    def _replace_overwrite_warning(self, warning: OverwriteWarning | None) -> None:
        if self._overwrite_warning is not None:
            self._overwrite_warning.remove()
        self._overwrite_warning = warning
