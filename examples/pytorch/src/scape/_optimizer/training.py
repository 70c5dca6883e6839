# SPDX-License-Identifier: Apache-2.0
"""Builds a Replica from an optimizer's groups, and follows a script's changes to them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import wraps
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist

from .._comm.communicator import Communicator, PeerError
from .._comm.consistency import agreeing, expect_agreement
from .._comm.host import tcp, trust
from .._comm.notices import announce
from .._comm.private_groups import PrivateGroups, end_abandoned
from .._comm.topology import (
    check_request,
    host_copy,
    host_size,
    inherited,
    node_size,
    options_of,
    ranks_of,
)
from .._comm.transport import HOST, carrier, expect_backend
from .._engine.engine import expect_kernels, first_delayed_step
from .._model import recipe
from .._model.groups import Settings, expect_implemented, settings_of, unsupported
from .._model.hidden import mark_hidden
from .._model.inventory import ModelInventory
from .._model.matrices import Layer, suspected_transposed_models
from .._model.options import Options
from .._model.parallel import ModelParts, is_distributed
from .._model.parameters import local
from .._model.plain_sharding import PlainSharding
from .._model.rank_local import RankLocal
from .._regroup.admission import within_replica
from .._regroup.lineage import Lineage, random_id
from .._state.entries import expect_no_moments, new_entry
from .._step.backward import BackwardHooks, displace_others
from .._step.delay import TailGroups
from .._step.gradient_queue import GradientQueue, Observer, free_gradient
from .._step.health import Health
from .._step.local_optimizer import LocalOptimizer
from .._step.norm_reads import NormReads
from .._step.replica import OwnGroups, Replica
from .._step.step import Request
from .._step.worker import expect_no_capture
from .._watch import local_clipping, loss_scale
from .._watch.audit import PERIOD, Audit, listed
from .._watch.call_order import CallOrder
from .._watch.compiled_graphs import CompiledGraphs
from .._watch.group_tracker import GroupTracker
from .._watch.unseen_tensors import expect_unseen_equal
from .join import Attendance

Method = TypeVar("Method", bound=Callable[..., Any])

# If the run's length is unknown, a delay without damping warns when it begins before this step.
EARLY_STEPS = 100
HAS_RANK_LOCAL = {"delay": "some parameters are rank-local"}


def on_own_device(method: Method) -> Method:
    """Decorates a method of Training, or of an object with a `_training` attribute.

    The method runs with the optimizer's GPU as the current device, which kernels and NCCL use and a
    script may have changed. If it raises PeerError, the replica is marked as failed.
    """

    @wraps(method)
    def guarded(self: Any, *args: Any, **kwargs: Any) -> Any:
        training: Training = getattr(self, "_training", self)
        device = training.device
        with torch.cuda.device(device) if device.type == "cuda" else nullcontext():
            try:
                return method(self, *args, **kwargs)
            except PeerError as error:
                training.replica.note_failure(error)
                training.order.explain(error)
                raise

    return cast(Method, guarded)


class Training:
    """Holds an optimizer's options, parameters and hooks, and its current Replica. build() makes
    the first Replica.

    Attributes:
        followers: the Training objects of the optimizers in `also_steps`.
        has_state: false until the first step or load. Until then, rebuilding loses nothing.
        resets: how many entries a script has removed from `opt.state` since the last step.
        found_inf: the flag of a GradScaler, if the next step has to write it.
        has_agreed: whether the ranks have shared their GradScalers' flags for the next step.
        all_scale: false if only some replicas have scape's GradScaler, which then sends nothing.
        node: identifies this rank's node across changes of ranks.
        attendance: None unless the optimizer has been in a Join on its present ranks.
        run_length: the total number of training steps, if a framework has provided it.
    """

    replica: Replica

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        options: Options,
        rank_local: RankLocal,
        declared: PlainSharding,
        followers: list[Training],
    ) -> None:
        # The reference is weak, so that `del optimizer` frees its memory and removes its hooks.
        self.owner = weakref.ref(optimizer)
        self.options, self.rank_local, self.declared = options, rank_local, declared
        self.followers, self.all_scale = followers, True
        self._leader: Callable[[], Training | None] = lambda: None
        self.run_length: int | None = None
        self._announced: set[str] = set()
        self.health, self.norm_reads, self.order = Health(), NormReads(), CallOrder(self)
        self.observers: list[Observer] = []
        self.attendance: Attendance | None = None
        self.hooks: BackwardHooks | None = None
        if options.overlap_backward:
            self.hooks = BackwardHooks(
                self._queue_for, self._defers, self.notify_join, self.raise_join_termination
            )

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The owning optimizer. Always read `param_groups`, `state` and `max_grad_norm` from it,
        because scripts may replace them."""
        return self.owner()

    @property
    def leader(self) -> Training | None:
        """The Training of the optimizer that lists this optimizer in `also_steps`, if any."""
        leader = self._leader()
        return leader if leader and leader.optimizer is not None else None

    def shares_step(self) -> bool:
        return bool(self.followers or self.leader)

    def expect_no_leader(self, call: str) -> None:
        if self.leader is not None:
            raise RuntimeError(
                f"scape: this optimizer is in another one's also_steps; call {call} of that one"
            )

    def settings(self) -> list[Settings]:
        return [settings_of(group, self.options.density) for group in self.optimizer.param_groups]

    def max_norm(self) -> float:
        return float((self.leader or self).optimizer.max_grad_norm or 0)

    def is_lossless(self) -> bool:
        return self.options.wire == "float32" and all(g.density == 1 for g in self.settings())

    def has_skipped_by_norm(self, norm: torch.Tensor | float) -> bool:
        """Call it for each read of the gradient norm, which is 0 if it returns True."""
        return self.norm_reads.has_skipped(self.replica, self.parameters, norm)

    def tensors_of_followers(self) -> set[torch.Tensor]:
        groups = (group for other in self.followers for group in other.optimizer.param_groups)
        return {p for group in groups for p in group["params"]}

    def option_facts(self) -> dict[str, Any]:
        """Returns the constructor arguments that must always be equal on all replicas."""
        return {
            **self.options.shared(),
            "the number of optimizers in also_steps": len(self.followers),
            "broadcast_buffers": not self.rank_local.all_buffers,
        }

    def _expect_same_timing(self, other: Training) -> None:
        """Raises ValueError, on this rank only, unless `other` sends when this one does, or will
        once its recipe has left off what this one lacks."""
        ours = self.options
        theirs = other.options if ours.delay else recipe.without(other.options, {"delay": ""})
        if theirs.overlap_backward != ours.overlap_backward:
            raise ValueError("overlap_backward must be the same for the optimizers of also_steps")
        if theirs.least_density != ours.least_density:
            raise ValueError("least_density must be the same for the optimizers of also_steps")
        if first_delayed_step(theirs.for_engine()) != first_delayed_step(ours.for_engine()):
            raise ValueError(
                "delay, and the step at which it starts, must be the same for the optimizers of "
                "also_steps"
            )

    def expect_joinable(self, other: Training, parts: ModelParts) -> None:
        """Raises ValueError, on this rank only, unless `other` can share this one's steps."""
        theirs, limit = other.replica.parts, other.optimizer.max_grad_norm
        if limit not in (None, self.optimizer.max_grad_norm):
            raise ValueError(
                f"an optimizer of also_steps has max_grad_norm={limit}; leave it out "
                "there, since this one's applies to all"
            )
        if theirs.pipeline is not None and (
            parts.pipeline is None or ranks_of(theirs.pipeline) != ranks_of(parts.pipeline)
        ):
            raise ValueError(
                "an optimizer of also_steps has another pipeline_group; leave it out there, since "
                "this one's applies to all"
            )
        if theirs.stage_size() != parts.stage_size():
            raise ValueError(
                f"process_group and split cover {parts.stage_size()} ranks here and "
                f"{theirs.stage_size()} in an optimizer of also_steps, so ranks would get "
                "different norms; give that one split={expert-parallel group: its parameters}"
            )

    # Making a replica

    def build(self, group: dist.ProcessGroup | None, old: Replica | None = None) -> None:
        """Collective. Builds a Replica for the parameters in `param_groups`. If any rank has
        invalid parameters or options, all ranks raise."""
        inventory, parts = self.agree_between_replicas(group)
        self.device = inventory.device
        if self.needs_host_copy(group):
            # The groups within a node stay on NCCL, and keep the given group's settings.
            given = inherited(options_of(group or dist.group.WORLD, self.device))
            within = self.options.node_pg_options or given
            self.options = replace(self.options, node_pg_options=within)
            group = host_copy(group, self.device)
        # Enable TCP keepalive now, because this group is idle while the other groups connect.
        Communicator(group, inventory.device).tune()
        self._fit_recipe(group, inventory, parts)
        self.node_size = size = self._agree_within_replica(group, inventory, parts)
        for other in self.followers:
            other._leader, other.replica.parts.stage = weakref.ref(self), parts.stage
        if self.leader is not None:
            parts.stage = self.leader.replica.parts.stage

        options, device = self.options, inventory.device
        displace_others(self.hooks, (p.tensor for p in inventory.entries))
        end_abandoned(group, device)
        self.inventory = inventory
        replicas, private, tail = Communicator(group, device), None, None
        if self.rank_local.model is None:
            expect_unseen_equal(replicas, inventory, self.rank_local, self.tensors_of_followers())
        if options.runs_beside_model:
            private = PrivateGroups(
                group, size, device, options.node_pg_options, is_delayed=bool(options.delay)
            )
        if options.delay:
            tail = TailGroups(group, size, parts, device, None, options.node_pg_options)
        groups = OwnGroups(private, tail, old.groups.parts if old else None)
        own = LocalOptimizer(inventory.local, self.rank_local, options.rule, replicas)
        self._start(self.make_replica(replicas, parts, own, groups), old)

        job = torch.tensor(random_id(), device=device)
        self.replica.copy_from_first([job, *map(local, inventory.others.values())])
        self.lineage = Lineage.begin(int(job))
        self.node = self.lineage.job, replicas.rank // size
        self._check_groups()
        if options.damping:
            self._warn_of_unseen_layers()
        if unknown := self.rank_local.unknown_marks():
            self.replica.audit.warn(
                f"DDP's list of what to ignore has {listed(unknown)}, which is no parameter or "
                "buffer and has no effect; rank_local also takes modules and patterns"
            )
        local_clipping.install()
        self.announce_recipe()
        if options.has_muon:
            others = [p.name for p in inventory.synced if p.tensor.dim() > 1 and not p.muon_shape]
            count, rest = len(self.replica.muon.hidden), f" and {listed(others)}" * bool(others)
            self.announce(f"Muon trains {count} matrices, and AdamW the vectors{rest}")
        self.watch_graphs()
        self.optimizer.state.clear()
        self.attach(has_state=False)

    def _fit_recipe(
        self, group: dist.ProcessGroup | None, inventory: ModelInventory, parts: ModelParts
    ) -> None:
        """Collective. Leaves off the recipe's parts that this replica cannot use. Raises ValueError
        if the optimizers of `also_steps` cannot do likewise."""
        options = recipe.without(self.options, HAS_RANK_LOCAL if inventory.local else {})
        if options.delay and not all(other.options.delay for other in self.followers):
            options = recipe.without(options, {"delay": "an optimizer of also_steps goes without"})
        if len({*within_replica(parts.groups, options.delay)}) > 1:
            options = recipe.without(options, {"delay": "another part of the model goes without"})
        if options.ranks_per_node is None and options.recipe is not None:
            is_sharded = any(is_distributed(p.tensor) for p in inventory.synced if p.split_over())
            sizes = {*within_replica(parts.groups, 1 if is_sharded else host_size(group))}
            options = replace(options, ranks_per_node=1 if 1 in sizes or len(sizes) > 1 else "auto")
        self.options = options
        with agreeing([group] if self.followers else [], {}, ValueError):
            for other in self.followers:
                self._expect_same_timing(other)

    def announce_recipe(self) -> None:
        """Call it after the recipe may have left a part off."""
        for text in recipe.notices(self.options):
            self.announce(text)

    def announce(self, text: str) -> None:
        """Logs `text` once, on the first rank of the first replica."""
        ranks = self.replica.replicas.rank, *(group.rank() for group in self.replica.parts.groups)
        if text not in self._announced and not any(ranks):
            announce(text)
        self._announced.add(text)

    def needs_host_copy(self, group: dist.ProcessGroup | None) -> bool:
        return self.options.transport == "host" and carrier(group, self.device) != HOST

    def watch_graphs(self) -> None:
        """Makes torch.compile keep the overlap for the present parameters."""
        hooked = self.options.overlap_backward and self.options.gradient_name == "grad"
        self._graphs = CompiledGraphs(self.replica.parameter_sets, overlap=hooked)

    def agree_between_replicas(
        self, group: dist.ProcessGroup | None, chosen: set[torch.Tensor] | None = None
    ) -> tuple[ModelInventory, ModelParts]:
        """Collective. Checks the options and the `chosen` parameters, by default those that require
        a gradient. If they are invalid or differ on any replica, all raise."""
        options, declared = self.options, self.declared
        facts = {**self.option_facts(), "max_grad_norm": self.optimizer.max_grad_norm or 0.0}
        facts["ranks_per_node"] = options.ranks_per_node
        with agreeing([group], facts):
            for g, values in enumerate(self.settings()):
                facts.update({f"{name} of group {g}": x for name, x in values._asdict().items()})
            groups, elsewhere = self.optimizer.param_groups, self.tensors_of_followers()
            inventory = ModelInventory(groups, self.rank_local, group, declared, elsewhere, chosen)
            for p in inventory.entries:
                p.gradient_name = options.gradient_name
            if options.has_muon:
                mark_hidden(inventory.synced, inventory.local, groups, self.rank_local.model)
            names = [p.name for p in inventory.local]
            if names and not recipe.can_do_without(options, "delay"):
                raise ValueError(
                    f"delay cannot train the rank-local {listed(names)}, whose update would wait "
                    "for the gradient norm and the decision to skip; give them to an optimizer of "
                    "their own"
                )
            expect_backend(group, inventory.device, options.transport)
            tcp.bbr_from()  # Raises if the environment variable for BBR is invalid.
            trust.is_network_trusted()  # This one does likewise.
            if inventory.device.type == "cuda":
                expect_kernels()
            split = (p.tensor for p in inventory.synced if p.split_over())
            check_request(options.ranks_per_node, any(map(is_distributed, split)), group)
            facts.update(inventory.facts())
            parts = ModelParts(group, options.pipeline_group)
            parts.include((p.tensor for p in inventory.synced), declared.split_groups)
            declared.check_groups(group, parts.pipeline)
            for other in self.followers:
                self.expect_joinable(other, parts)
        return inventory, parts

    def _agree_within_replica(
        self, group: dist.ProcessGroup | None, inventory: ModelInventory, parts: ModelParts
    ) -> int:
        """Checks that the model-parallel ranks of this replica have compatible options. Returns the
        number of replicas per node."""
        declared, engine = self.declared, self.options.for_engine()
        stages = [] if parts.pipeline is None else [parts.pipeline]
        with agreeing([*declared.split_groups, *stages], {}, ValueError):
            size = node_size(self.options.ranks_per_node or 1, group)
        same = {name: getattr(self.options, name) for name in ("damping", "least_density")}
        if self.options.least_density:
            same.update(density=self.options.density, densities=self.options.densities)
        expect_agreement(parts.groups, same)
        # With different node sizes, the copies of replicated or tied tensors would drift apart.
        nodes = {"the number of replicas per node": size}
        delayed = {"the first delayed step": first_delayed_step(engine)}
        expect_agreement(stages, {"max_grad_norm": self.optimizer.max_grad_norm, **delayed})
        expect_agreement(declared.split_groups, {**inventory.split_facts(), **nodes, **delayed})
        for tied in declared.tied_groups:
            options = {**engine, "buckets": self.options.buckets, **nodes}
            expect_agreement([tied], {**inventory.tied_facts(tied), **options})
        return size

    def make_replica(
        self,
        replicas: Communicator,
        parts: ModelParts,
        own: LocalOptimizer,
        groups: OwnGroups,
        options: Options | None = None,
    ) -> Replica:
        """Collective. Returns a new Replica, without starting its engines or switching to it. By
        default it has the present options."""
        synced = self.inventory.synced
        audited = parts if groups.parts is None else groups.parts.parts
        elsewhere = self.tensors_of_followers()
        audit = Audit(replicas, audited, synced, self.rank_local, self.declared, elsewhere)
        options, size = options or self.options, self.node_size
        return Replica(synced, own, replicas, parts, audit, options, groups, size)

    def limit_mask_overlap(self, new: Replica) -> None:
        if self.followers and self.options.overlap_masks is None and new.groups.private is None:
            # The masks' all-gather would overlap with collectives of the `also_steps` optimizers.
            new.overlap_masks = False

    def _start(self, new: Replica, old: Replica | None) -> None:
        self.limit_mask_overlap(new)
        if old is not None:
            old.settle("replacing a parameter")
            new.succeed(old)
            if old.regrouped:
                new.overlap_masks = old.overlap_masks
        engine = self.options.for_engine(self.optimizer.max_grad_norm)
        new.start_engines(engine, self.settings(), primes=True)
        new.broadcast_weights()
        self.use(new)

    def use(self, replica: Replica) -> None:
        self.replica, own = replica, replica.local.parameters
        if replica.queue is not None:
            replica.queue.observers = self.observers
        self.parameters = [p for p in (*self.inventory.synced, *own) if not p.is_stand_in]
        self.tracker = GroupTracker(self.optimizer.param_groups, replica.synced, own)

    def attach(self, has_state: bool) -> None:
        """Gives each parameter its hook and its entry in `opt.state`. The moments are sharded, so
        the entries hold nothing, but removing one resets the parameter."""
        self.has_state, self.resets, state = has_state, 0, self.optimizer.state
        self.found_inf: torch.Tensor | None = None
        self.has_agreed = False
        state.update({p.tensor: new_entry() for p in self.parameters if not state.get(p.tensor)})
        if self.hooks is not None and self.replica.queue is not None and not self.hooks.displaced:
            self.hooks.watch(self.replica.queue)

    # Following a script's changes to `param_groups` and `state`

    def follow_groups(self) -> None:
        """Follows changes to the groups' lists of parameters."""
        if (unknown := self.tracker.follow(self.optimizer.param_groups)) is not None:
            if self.has_state:
                raise RuntimeError(
                    f"scape: {unknown} has another shape, dtype or sharding; add it in a new "
                    "group, or make a new optimizer with it"
                )
            self.build(self.replica.replicas.group, self.replica)

    def follow_changes(self) -> None:
        """Like follow_groups(), and resets the parameters whose entries have left `opt.state`."""
        self.follow_groups()
        replica, state = self.replica, self.optimizer.state
        expect_no_moments(state)
        for tensor in self.tracker.new_tensors():
            state[tensor] = new_entry()
        for parameter_set in replica.parameter_sets:
            for i, p in enumerate(parameter_set.parameters):
                if p.listed and not state.get(p.tensor):
                    state[p.tensor] = new_entry()
                    replica.settle(f"removing the entry of '{p.name}' from opt.state")
                    parameter_set.forget(i)
                    replica.muon.momenta.pop(p.name, None)
                    self.resets += 1
                    replica.note_state_changed()
        for p in replica.local.parameters:
            if p.listed and not state.get(p.tensor):
                replica.local.load(p, {})
                state[p.tensor] = new_entry()
                replica.note_state_changed()

    def settle(self, call: str) -> Replica:
        """Waits for background work and adopts the script's changes, before the operation that
        `call` names. Raises unless the replica is running and between steps."""
        self.replica.expect_working()
        self.replica.settle(call)
        self.follow_changes()
        return self.replica

    @on_own_device
    def set_ramp_steps(self, steps: int) -> None:
        """Collective. Sets the sparsity warm-up's length, and keeps the state and step count."""
        if steps != self.options.ramp_steps:
            self.replica.set_ramp_steps(steps)
            self.options = replace(self.options, ramp_steps=steps)

    def _check_groups(self) -> None:
        warn, parts = self.replica.audit.warn, self.replica.parts
        for g, group in enumerate(self.optimizer.param_groups):
            expect_implemented(group)
            for option in unsupported(group, self.options.damping):
                names = listed([p.name for p in self.parameters if p.group == g])
                warn(f"group {g} ({names}) is trained without its {option}")
        if self.optimizer.max_grad_norm and parts.stage is None and parts.has_other_stages():
            warn(
                "max_grad_norm and skipped steps do not cover all ranks of the job; if the others "
                "hold other pipeline stages of this model, pass pipeline_group"
            )

    def _warn_of_unseen_layers(self) -> None:
        shapes = [p.tensor.shape for p in self.inventory.synced if p.layer is Layer.UNKNOWN]
        if models := suspected_transposed_models(shapes):
            self.replica.audit.warn(
                f"the script has imported {listed(models)} of transformers, whose matrices are "
                "transposed. If it trains these, start the run with that model as model=, or "
                "damping misses their sharp directions, which costs loss"
            )

    def _warn_of_early_delay(self) -> None:
        """Warns if a delay without damping begins early in the run. This is checked in step(), not
        in the constructor, because a run that resumes at a later step needs no warning."""
        first = self.replica.parameter_sets[0].engine.first_delayed_step
        if first is None or self.options.damping or self.leader is not None:
            return
        early = EARLY_STEPS if self.run_length is None else self.run_length // 2
        if max(first, self.replica.calls) < early:
            self.replica.audit.warn(
                f"the delay begins in step {first} without damping, which costs loss early in a "
                "run; pass recipe='recommended', or warm up for 3/4 of the run and begin the delay "
                "after that"
            )

    # Beginning a step

    @on_own_device
    def _queue_for(self, tensor: torch.Tensor) -> GradientQueue | None:
        """Begins a step when its first gradient arrives, and returns the queue for the gradient.
        Returns None if the hook should not take the gradient."""
        if (optimizer := self.optimizer) is None or self.replica.interrupted:
            return None
        if loss_scale.is_scaled():
            return None  # A GradScaler may skip this batch, which must then not be in the residual.
        if self.replica.repeats:
            free_gradient(tensor)
            return None
        if not self.has_state and self.tracker.follow(optimizer.param_groups) is not None:
            # The optimizer must be rebuilt. Leave that to step(), because it changes the weights.
            return None
        self.follow_changes()
        if self.tracker.new_tensors() and not self.replica.in_step:
            return None  # The gradients wait for step(), which makes engines for all of them.
        if not any(p.tensor is tensor and p.listed for p in self.parameters):
            return None
        if not self.may_begin_step():
            free_gradient(tensor)
            return None
        (self.leader or self).order.note_step()
        self.replica.begin(self.settings(), self.max_norm())
        self.has_state = True
        return self.replica.queue

    @on_own_device
    def _defers(self, error: PeerError) -> bool:
        """Records a failure during the backward pass, and returns whether step() should raise it
        instead. After a regroup it should, because the replica's other ranks would hang if this
        rank left the backward pass early."""
        self.replica.note_failure(error)
        return self.replica.regrouped

    @on_own_device
    def notify_join(self) -> bool:
        """Under Join, tells the ranks that have run out of the step that is about to be sent.
        Returns False if the Join is about to throw instead."""
        first = self.leader or self
        if first.attendance is None:
            return True
        first.attendance.notify(first.optimizer)
        return first.attendance.termination is None

    @on_own_device
    def may_begin_step(self) -> bool:
        """Call it before a step begins. With overlap_backward that cannot be taken back, so a Join
        that throws when a rank has run out must find that out first."""
        first = self.leader or self
        if first.attendance is None or first.hooks is None:
            return True
        if not any(each.replica.in_step for each in (first, *first.followers)):
            first.attendance.ask_before_step(first.optimizer)
        return first.attendance.termination is None

    def raise_join_termination(self) -> None:
        first = self.leader or self
        if first.attendance is not None:
            first.attendance.raise_termination(first.optimizer)

    def send_no_gradients(self) -> None:
        """With overlap_backward, sends what the other ranks' backward passes may be waiting for."""
        listed = (p.tensor for p in self.parameters if p.listed and self.hooks is not None)
        if (tensor := next(listed, None)) is not None and (queue := self._queue_for(tensor)):
            queue.close(queue.places.values())
            queue.end_backward()

    def add_gradient(self, tensor: torch.Tensor) -> None:
        """Takes a parameter's complete gradient from a trainer's own gradient buffer."""
        queue = self.replica.queue if self.replica.in_step else self._queue_for(tensor)
        if queue is not None and (k := queue.places.get(id(tensor))) is not None:
            queue.add(k, last=True)

    def request_step(self, scaled: bool, lr_scale: float) -> Request:
        """Returns this optimizer's inputs to take_step(), or raises if it cannot step. `scaled`
        says whether a GradScaler is calling the step."""
        self.replica.expect_working()
        expect_no_capture(self.device)
        self.follow_changes()
        if self.replica.replicas.size > 1:
            local_clipping.expect_unclipped(self._averaged_tensors())
        settings = [group._replace(lr=group.lr * lr_scale) for group in self.settings()]
        self._check_groups()
        if self.options.has_muon:
            self.replica.muon.follow(self.optimizer.param_groups, settings)
        self._warn_of_early_delay()
        if (leader := self.leader) is not None and leader.replica.delays() != self.replica.delays():
            raise RuntimeError(
                "scape: the optimizers of also_steps have resumed with different delays; load "
                "states of the same run into all of them"
            )
        if self.hooks is not None and (queue := self.replica.queue) is not None:
            if self.hooks.displaced:
                raise RuntimeError(
                    "scape: a newer optimizer has parameters of this one, and with "
                    "overlap_backward only one can take their gradients; step that one"
                )
            self.hooks.end_passes()
            queue.expect_usable()
            if scaled and queue.in_step:
                raise RuntimeError(
                    "scape: overlap_backward has taken gradients whose loss scale it did not know; "
                    "use scape.GradScaler, and call backward() only on what its scale() returns"
                )
            self.hooks.watch(queue)
        self.has_state, self.health.is_scaled = True, scaled
        return Request(self.replica, settings, self.resets, self.health)

    def _averaged_tensors(self) -> Iterator[torch.Tensor]:
        """Yields the parameters whose gradients a step averages over the replicas."""
        yield from (p.tensor for p in self.inventory.synced if p.listed)
        for second in self.replica.second:
            yield from {*second.parameters()} - self.rank_local.tensors(second.parameters())

    def before_step(self, settings: Sequence[Settings]) -> bool:
        """Call it with the hyperparameters that a step will use, unless it is a flush. Returns
        whether the step has to apply its own weight update in spite of a delay."""
        replica = self.replica
        self.norm_reads.before_step()
        sets = replica.parameter_sets
        follows_jump = replica.schedule.follow_rates(settings, sets, replica.wait_for_engines)
        return follows_jump and self.options.damping > 0

    # Ending a step

    def announce_end_of_warm_up(self) -> None:
        """Call it after each step."""
        steps = 0 if self.options.least_density else self.options.ramp_steps
        if (self.options.recipe or self.options.choices.is_default) and self.replica.calls == steps:
            self.announce(
                f"the sparsity warm-up has ended after {steps} steps; later steps send less, so "
                "measure the speed from here on"
            )

    def advise_adaptive(self) -> None:
        """Call it after each step. It looks as seldom as the audit, which waits for the GPU too."""
        replica = self.replica
        is_due = replica.calls > PERIOD and replica.calls % PERIOD == 1
        if is_due and replica.link is None and replica.is_link_bound():
            self.announce(
                'the steps have waited for the link for over a minute; recipe="adaptive" sends '
                "only what their compute can hide"
            )
