# SPDX-License-Identifier: Apache-2.0
"""The optimizer's change of ranks. It builds a second Replica beside the first, moves the state,
and takes it only once all ranks have theirs, so that a call that fails can be made again."""

from __future__ import annotations

import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from .._comm import standalone, topology
from .._comm.communicator import Communicator, PeerError, digest, expect_backend
from .._comm.private_groups import PrivateGroups
from .._model.groups import settings_of
from .._model.selection import named_tensors
from .._regroup import transfer
from .._regroup.admission import admit, all_or_none
from .._regroup.leader_settings import LeaderSettings, SetNotes, options_of
from .._regroup.lineage import Lineage, random_id
from .._regroup.roster import Claim, JoinRequest, Roster
from .._regroup.script import ScriptRoute, ScriptTransfer
from .._step import loss_scale
from .._step.delay import TailGroups
from .._step.life_cycle import Status
from .._step.private_parts import PrivateParts
from .._step.replica import OwnGroups, Replica
from .._step.worker import expect_no_capture
from .training import Training, on_own_device


class Regrouping(NamedTuple):
    """What a change of ranks has come to.

    Attributes:
        step: to go on from: the steps taken or skipped.
        lost: the ranks of the old group whose state is gone.
        leader: the rank in the given group whose options and untrained tensors all have now. With
            ranks_per_node it is the first of its node. It may have left.
        members: the ranks in the given group that go on.
        group: theirs, which is the given one if that has no others. None on a rank that has left.
        rank, size: in `group`. A rank that has left has -1.
        received_bytes: of weights and state.
    """

    step: int
    lost: list[int]
    leader: int
    members: list[int]
    group: dist.ProcessGroup | None
    rank: int
    size: int
    received_bytes: int


@dataclass
class _Successor:
    """A new state, with what the optimizer needs to take it. `made` are groups that end with it."""

    replica: Replica
    lineage: Lineage
    settings: LeaderSettings
    has_state: bool
    made: list[dist.ProcessGroup]


@dataclass
class _Attempt:
    """What one call has to close if it fails."""

    group: dist.ProcessGroup
    made: list[dist.ProcessGroup] = field(default_factory=list)
    private: list[PrivateGroups] = field(default_factory=list)
    replica: Replica | None = None

    def subgroup(self, ranks: list[int], device: torch.device) -> dist.ProcessGroup:
        if len(ranks) == self.group.size():
            return self.group
        self.made.append(topology.subgroup(self.group, ranks, device))
        return self.made[-1]

    def give_up(self) -> None:
        standalone.close(self.group)
        _release(self.made)
        for groups in self.private:
            groups.close()
        if self.replica is not None:
            self.replica.stop()


def _release(groups: list[dist.ProcessGroup]) -> None:
    while groups:
        standalone.close(groups[-1])
        standalone.disown(groups.pop())


def _signal(comm: Communicator, ranks: list[int]) -> None:
    for rank in ranks:
        comm.send_state(torch.zeros(1, dtype=torch.uint8, device="cpu"), rank)


class Regrouper:
    def __init__(self, training: Training) -> None:
        self._training = training
        # A state that was whole when its call failed. Other ranks may have taken theirs.
        self._pending: _Successor | None = None
        self._has_failed_in_regroup = False  # which all ranks of a replica leave together
        self._made_groups: list[dist.ProcessGroup] = []

    @property
    def _replica(self) -> Replica:
        return self._training.replica

    def note_loaded(self) -> None:
        """A loaded state begins another run."""
        self._training.lineage = self._training.lineage.after_load(self._replica.calls)
        self._pending = None

    @on_own_device
    def interrupt(self) -> None:
        self._replica.interrupt()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.no_grad()  # type: ignore[untyped-decorator]
    @on_own_device
    def regroup(
        self,
        group: dist.ProcessGroup | None,
        leave: bool,
        run: str | None,
        script: ScriptTransfer | None = None,
    ) -> Regrouping:
        """Collective. `run` is a name that all must share."""
        attempt = _Attempt(self._expect_group(group, leave))
        try:
            return self._change_ranks(attempt, leave, run, script)
        except PeerError:
            attempt.give_up()
            self._replica.stop()
            self._has_failed_in_regroup = True
            raise

    def _change_ranks(
        self, attempt: _Attempt, leave: bool, run: str | None, script: ScriptTransfer | None
    ) -> Regrouping:
        group, device, refusal = attempt.group, self._training.device, self._refusal()
        if refusal is None:
            self._come_to_rest()
        for parameter_set in self._replica.parameter_sets:
            parameter_set.table.keep_forms()
        facts = {**self._shared_facts(), "the name of the run": run}
        own = self._join_request(leave, refusal, digest(facts))
        own = own._replace(scales=bool(loss_scale.scalers), script=script and script.offer())
        roster = admit(group, self._replica.parts, own, facts, attempt.give_up)
        comm = Communicator(group, device)
        if comm.rank in roster.refused:
            # A rank that ends resets its connections, and the others may still be reading.
            with suppress(PeerError):
                if roster.staying:
                    comm.receive_state(roster.staying[0])
            reason = roster.refused[comm.rank]
            raise ValueError(f"scape: regroup refuses rank {comm.rank}: {reason}")
        for rank, reason in sorted(roster.refused.items()):
            warnings.warn(f"scape: regroup goes on without rank {rank}: {reason}", stacklevel=7)

        if script is not None:
            with all_or_none(self._replica.parts, attempt.give_up):
                script.move(ScriptRoute.of(roster, comm))
        self._training.all_scale = len({roster.every[r].scales for r in roster.staying}) == 1
        contribution = roster.contribution(comm.rank)
        if self._pending is not None and contribution == int(self._training.has_state):
            self._take(self._pending)
        self._replica.stop()
        self._training.optimizer.zero_grad()
        loss_scale.restart_step(self._training.optimizer)
        new, lost, received = self._hand_over(attempt, roster, comm, contribution is not None)
        if new is None:
            self._replica.note_left()
            self._training.has_state, self._pending = False, None
        else:
            self._take(new)
        step, members = 0 if roster.claim is None else roster.claim.calls, roster.staying
        place = (
            (None, -1) if new is None else (new.replica.replicas.group, members.index(comm.rank))
        )
        return Regrouping(step, lost, roster.leader, members, *place, len(members), received)

    def _expect_group(self, group: dist.ProcessGroup | None, leave: bool) -> dist.ProcessGroup:
        group = dist.group.WORLD if group is None else group
        if not isinstance(group, dist.ProcessGroup):
            raise TypeError(f"scape: process_group is {group!r}, expected a group with this rank")
        if not isinstance(leave, bool):
            raise TypeError(f"scape: leave is {leave!r}, expected True or False")
        expect_backend(group, self._training.device)
        expect_no_capture(self._training.device)
        replica = self._replica
        if replica.status is Status.LEFT:
            return group
        if (replica.interrupted or replica.in_step) and not replica.comm.checks_waits:
            raise RuntimeError(
                "scape: regroup cannot go on from a step that was interrupted on this NCCL group, "
                "since kernels have used what never arrived. Load a checkpoint, and start with "
                "TORCH_NCCL_BLOCKING_WAIT=1 or scape.integrations.torchft"
            )
        is_together = replica.regrouped or self._has_failed_in_regroup or not replica.parts.groups
        if replica.has_failed and not is_together:
            raise RuntimeError(
                "scape: regroup cannot go on from this failure, since the other ranks of the "
                "replica may be waiting in the model's groups. Load a checkpoint; a model that is "
                "split over ranks needs one call of regroup before its first step"
            )
        return group

    def _refusal(self) -> str | None:
        """Why this optimizer cannot regroup, if so."""
        if self._training.shares_step():
            return "optimizers that share a step by also_steps cannot regroup"
        if self._replica.second:
            return "regroup cannot move the state of the optimizer given to average_gradients"
        if self._training.declared.tied_groups:
            return "regroup cannot keep the copies that tied names equal"
        if unknown := self._training.tracker.follow(self._training.optimizer.param_groups):
            return f"{unknown} is new, or has another shape, dtype or sharding"
        spans = self._replica.parts.spans
        if name := next((p.name for p in self._training.inventory.synced if spans(p.tensor)), None):
            return (
                f"the device mesh of parameter '{name}' spans the replicas, and cannot change; "
                "shard over a mesh of one replica"
            )
        try:
            self._training.settings()
            for parameter_set in self._replica.parameter_sets:
                parameter_set.table.expect_unchanged()
        except (RuntimeError, ValueError) as error:
            return str(error).removeprefix("scape: ")
        return None

    def _come_to_rest(self) -> None:
        """Delivers a delayed step, which a planned change must not lose."""
        replica = self._replica
        if replica.interrupted or replica.in_step:
            replica.note_failure(None, close=False)
        else:
            try:
                replica.settle("regroup()")
                self._training.follow_changes()
                replica.deliver()
                replica.progress()
            except PeerError as error:
                replica.note_failure(error)
            if any(each.engine.core.failed for each in replica.parameter_sets):
                replica.note_failure(None)
        if replica.interrupted:
            replica.stop()

    def _shared_facts(self) -> dict[str, Any]:
        """What a newcomer must have like the others, and does not get from them."""
        facts = self._training.option_facts()
        facts["the number of replicas per node"] = self._training.node_size
        facts["the number of parameter groups"] = len(self._training.optimizer.param_groups)
        facts["the place within its replica"] = self._replica.parts.position()
        facts.update(self._training.inventory.facts())
        synced = (p for each in self._replica.parameter_sets for p in each.parameters)
        for i, p in enumerate(p for p in synced if not p.placeholder):
            where = f"in group {p.group}" if p.listed else "in no group"
            facts[f"parameter '{p.saved_name}'"] = f"number {i} of the layout, {where}"
        return facts

    def _join_request(self, leave: bool, refusal: str | None, facts: bytes) -> JoinRequest:
        training, replica, size = self._training, self._replica, self._training.node_size
        options = [] if refusal else [*map(options_of, training.optimizer.param_groups)]
        sets = [*map(SetNotes.of, replica.parameter_sets)]
        limit = training.optimizer.max_grad_norm
        own = LeaderSettings(options, limit, training.replica.placeholders, sets)
        states = [(replica, training.lineage, own)] if training.has_state else []
        if (pending := self._pending) is not None:
            states.append((pending.replica, pending.lineage, pending.settings))
        claims = [
            Claim(
                lineage, each.comm.rank, each.comm.size, *((0, 0) if refusal else each.progress())
            )
            for each, lineage, _ in states
        ]
        return JoinRequest(
            nonce=random_id(),
            node=self._training.node,
            position=replica.replicas.rank % size,
            node_size=size,
            leaves=leave,
            has_failed=replica.has_failed,
            refusal=refusal,
            facts=facts,
            is_new=not self._training.has_state,
            claims=claims,
            settings=[settings for _, _, settings in states] or [own],
            follows_furthest=replica.wants_change is not bool,  # a service watches
        )

    def _hand_over(
        self, attempt: _Attempt, roster: Roster, comm: Communicator, contributes: bool
    ) -> tuple[_Successor | None, list[int], int]:
        """Collective among the admitted. Also returns the lost ranks and the bytes received."""
        parts, device, first = self._replica.parts, self._training.device, roster.staying[0]
        stays = comm.rank in roster.staying
        # Only here are all ranks of the replica sure to be in the same place.
        count = 1 + self._training.options.delay if stays else 0
        copies = [PrivateParts(parts, device) for _ in range(count)]
        attempt.private += [groups for each in copies for groups in each.all]
        with all_or_none(parts, attempt.give_up):
            new = self._make_successor(attempt, roster, comm, copies) if stays else None
            lost, received = self._move(
                attempt, roster, new, self._replica if contributes else None
            )
        if new is not None and roster.follows_failure and parts.meshes:
            adoptions = transfer.equalize_copies(new.replica)
            with all_or_none(parts, attempt.give_up):
                for adopt in adoptions:
                    adopt()

        if new is not None and new.has_state:
            self._pending = new
        with all_or_none(parts, attempt.give_up):
            if new is None:
                _signal(comm, [first])
                comm.receive_state(first)
            else:
                for rank in roster.leaving if comm.rank == first else ():
                    comm.receive_state(rank)
                new.replica.replicas.same([None])  # all have the new state
                _signal(comm, roster.leaving if comm.rank == first else [])
        _release([made for made in attempt.made if new is None or made not in new.made])
        return new, lost, received

    def _make_successor(
        self, attempt: _Attempt, roster: Roster, comm: Communicator, copies: list[PrivateParts]
    ) -> _Successor:
        """Collective among those who stay. Its engines are fresh."""
        training, old = self._training, self._replica
        device, size, options = training.device, training.node_size, training.options
        group = attempt.subgroup(roster.staying, device)
        made = [*attempt.made]
        _signal(comm, sorted(roster.refused) if comm.rank == roster.staying[0] else [])
        parts, private, tail = old.parts.with_replicas(group), None, None
        if options.runs_beside_model or size > 1:  # a node's shared groups would outlive this state
            private = PrivateGroups(group, size, device, options.node_pg_options)
            attempt.private.append(private)
        if options.delay:
            tail = TailGroups(group, size, parts, device, copies[1], options.node_pg_options)
            attempt.private.append(tail.replicas)

        settings = roster.settings(old.replicas.rank % size)
        groups, replicas = OwnGroups(private, tail, copies[0]), Communicator(group, device)
        replica = training.make_replica(replicas, parts, old.local, groups, settings.placeholders)
        attempt.replica = replica
        if options.overlap_masks is None and not options.runs_beside_model:
            # NCCL can deadlock beside another group, which a job of one process does not have.
            is_alone = dist.get_world_size() == 1 or group is dist.group.WORLD
            is_safe = is_alone or device.type == "cpu"
            replica.overlap_masks = is_safe and size == 1 and not parts.groups
        engine = options.for_engine(settings.max_grad_norm)
        engine["keep_weight_residual"] = any(n.weight_residual_kept for n in settings.sets)
        param_groups = settings.merged(training.optimizer.param_groups)
        replica.start_engines(engine, [settings_of(each, options.density) for each in param_groups])
        has_state = roster.claim is not None
        return _Successor(replica, roster.lineage(), settings, has_state, made)

    def _move(
        self, attempt: _Attempt, roster: Roster, new: _Successor | None, old: Replica | None
    ) -> tuple[list[int], int]:
        """Collective among the movers at this rank's position in their nodes."""
        device, size = self._training.device, self._training.node_size
        position = self._replica.replicas.rank % size
        if new is None and old is None:
            return [], 0
        ranks = roster.movers(position)
        if new is not None and len(ranks) == new.replica.comm.size:
            group = new.replica.comm.group
        else:
            group = attempt.subgroup(ranks, device)
            Communicator(group, device).connect(pairwise=True)
        lost: list[int] = []
        received, replica = 0, None if new is None else new.replica
        if roster.claim is not None:
            notes = roster.settings(position).sets
            comm = Communicator(group, device)
            lost, received = transfer.move_replica(comm, replica, old, roster.claim, notes)
        elif replica is not None:
            for parameter_set in replica.parameter_sets:
                parameter_set.broadcast_weights(replica.replicas)

        # Survivors have the same frozen parameters, but each forward pass may change buffers.
        tensors = dict(named_tensors(self._training.rank_local.model))
        untrained = {
            name: tensors.get(name, tensor)
            for name, tensor in self._training.inventory.others.items()
            if roster.has_newcomers or not isinstance(tensor, torch.nn.Parameter)
        }
        if untrained:
            source = ranks.index(roster.leader + position)
            received += transfer.copy_tensors(Communicator(group, device), source, untrained)
        return [node * size + i for node in lost for i in range(size)], received

    def _take(self, new: _Successor) -> None:
        """Replaces the present state with `new`."""
        training, replica, group = self._training, new.replica, new.replica.replicas.group
        _release([made for made in self._made_groups if made is not group])
        self._made_groups = [made for made in self._made_groups if made is group] + new.made
        training.lineage, self._pending = new.lineage, None
        new.settings.set_options(training.optimizer.param_groups)
        training.optimizer.max_grad_norm = new.settings.max_grad_norm
        replica.succeed(self._replica)
        replica.audit.succeed(self._replica.audit, replica.calls)
        replica.local.use(replica.replicas)
        training.use(replica)
        if training.hooks is not None:
            training.hooks.end_passes()
        training.attach(new.has_state)
