# SPDX-License-Identifier: Apache-2.0
"""Implements regroup(), which moves an optimizer to a new set of ranks.

It builds a second Replica, moves the state into it, and switches to it only once all ranks have
succeeded, so a failed call can be retried. The optimizers in `also_steps` switch together.
"""

import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
import torch.distributed as dist

from .._comm import standalone, topology
from .._comm.communicator import Communicator, PeerError, digest
from .._comm.host.priming import prime
from .._comm.lifeline import link_of
from .._comm.private_groups import PrivateGroups
from .._comm.transport import HOST, expect_backend, is_staged
from .._model.groups import settings_of
from .._model.options import Options
from .._regroup import transfer
from .._regroup.admission import admit, all_or_none, within_replica
from .._regroup.condition import condition_of, restart_nonfinite
from .._regroup.leader_settings import LeaderSettings, set_options
from .._regroup.lineage import Lineage, random_id
from .._regroup.peers import Peers
from .._regroup.repair import Findings, Repair
from .._regroup.roster import NOBODY_STAYS, Claim, JoinRequest, NobodyStaysError
from .._regroup.script import ScriptRoute, ScriptTransfer
from .._state import saved_settings
from .._step.delay import TailGroups
from .._step.division import Shares
from .._step.private_parts import PrivateParts
from .._step.replica import OwnGroups, Replica, Status
from .._step.worker import expect_no_capture
from .._watch import loss_scale
from . import candidacy
from .joint_failure import fail_together, join_failures
from .training import Training, on_own_device


class Regrouping(NamedTuple):
    """The result of a regroup.

    Attributes:
        step: the step to continue from, which is the number of steps taken or skipped.
        lost: the ranks of the old group whose state is gone.
        leader: the healthy rank in the given group with the most recent state. With ranks_per_node,
            it is the first rank of its node. It may have left.
        members: the ranks in the given group that go on.
        group: the members' process group, which is the given group if all its ranks continue. None
            on a rank that has left.
        rank, size: this rank's index in `group`, or -1 if it has left, and the size of `group`.
        received_bytes: the bytes of weights and state that this rank has received.
        notes: what was wrong with ranks of the given group, as sentences without a subject.
        loss_scale: the loss scale from before those ranks caused skipped steps, or 0.
    """

    step: int
    lost: list[int]
    leader: int
    members: list[int]
    group: dist.ProcessGroup | None
    rank: int
    size: int
    received_bytes: int
    notes: dict[int, str]
    loss_scale: float


@dataclass
class _Successor:
    """The new Replica of each optimizer, and the data needed to switch to it. `made` lists the
    process groups that were made for these replicas, and are closed when they are replaced."""

    replicas: list[Replica]
    lineage: Lineage
    settings: list[LeaderSettings]
    has_state: bool
    made: list[dist.ProcessGroup]


@dataclass
class _Attempt:
    """The groups and replicas of one regroup() call, which must be closed if the call fails."""

    group: dist.ProcessGroup
    made: list[dist.ProcessGroup] = field(default_factory=list)
    private: list[PrivateGroups] = field(default_factory=list)
    replicas: list[Replica] = field(default_factory=list)

    def move_to_host(self, device: torch.device) -> None:
        """Collective. Continues on a gloo group of the same ranks."""
        self.group = topology.new_part(self.group, [topology.ranks_of(self.group)], device, on=HOST)
        self.made.append(self.group)

    def subgroup(self, ranks: list[int], device: torch.device) -> dist.ProcessGroup:
        if len(ranks) == self.group.size():
            return self.group
        self.made.append(topology.subgroup(self.group, ranks, device))
        return self.made[-1]

    def part(
        self, group: dist.ProcessGroup, partition: list[list[int]], device: torch.device
    ) -> dist.ProcessGroup:
        """Collective on `group`. Splits it by `partition`, and returns this rank's subgroup."""
        if len(partition) == 1:
            return group
        ranks = topology.ranks_of(group)
        own = topology.new_part(group, [tuple(ranks[i] for i in p) for p in partition], device)
        if link_of(own) is None:  # A standalone subgroup is closed together with `group`.
            self.made.append(own)
        return own

    def give_up(self) -> None:
        standalone.close(self.group)
        _release(self.made)
        for groups in self.private:
            groups.close()
        for replica in self.replicas:
            replica.stop()


def _release(groups: list[dist.ProcessGroup]) -> None:
    while groups:
        standalone.close(groups[-1])
        standalone.disown(groups.pop())


def _signal(comm: Communicator, ranks: list[int]) -> None:
    for rank in ranks:
        comm.send_state(torch.zeros(1, dtype=torch.uint8, device="cpu"), rank)


def _claim(replicas: list[Replica], lineage: Lineage, is_at_rest: bool) -> Claim:
    reached = max((each.progress() for each in replicas), key=sum) if is_at_rest else (0, 0)
    return Claim(lineage, replicas[0].comm.rank, replicas[0].comm.size, *reached)


def _options_under(settings: LeaderSettings, training: Training) -> Options:
    return saved_settings.adopt(training.options, settings.kept)


class Regrouper:
    def __init__(self, training: Training) -> None:
        self._training, self._trainings = training, [training, *training.followers]
        # A new state that was complete when its regroup() failed. It is kept because other ranks
        # may already have switched to theirs.
        self._pending: _Successor | None = None
        # After such a failure, no rank of the replica is left waiting in the model's groups.
        self._has_failed_in_regroup = False
        self._made_groups: list[dist.ProcessGroup] = []

    @property
    def _replica(self) -> Replica:
        return self._training.replica

    @property
    def _replicas(self) -> list[Replica]:
        return [each.replica for each in self._trainings]

    @property
    def _within(self) -> list[dist.ProcessGroup]:
        """The groups that connect the ranks of this replica."""
        first, *others = (each.parts for each in self._replicas)
        return [*first.groups, *first.linking(others)]

    def note_loaded(self, training: int | None) -> None:
        """Starts a new run id after a load, so that no regroup mixes old and loaded states."""
        self._training.lineage = self._training.lineage.after_load(self._replica.calls, training)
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
        """Collective. Moves the optimizer to `group`. All ranks must pass the same `run` name."""
        attempt = _Attempt(self._expect_group(group, leave))
        try:
            if self._training.needs_host_copy(attempt.group):
                attempt.move_to_host(self._training.device)
            return self._change_ranks(attempt, leave, run, script)
        except PeerError:
            attempt.give_up()
            self._stop()
            self._has_failed_in_regroup = True
            raise

    def _change_ranks(
        self, attempt: _Attempt, leave: bool, run: str | None, script: ScriptTransfer | None
    ) -> Regrouping:
        group, device, trainings = attempt.group, self._training.device, self._trainings
        if (refusal := candidacy.refusal_of(trainings)) is None:
            self._end_pending_work()
        for parameter_set in (s for each in self._replicas for s in each.parameter_sets):
            parameter_set.table.keep_forms()
        facts = {**candidacy.shared_facts(trainings), "the name of the run": run}
        own = self._join_request(leave, refusal, digest(facts))
        own = own._replace(scales=bool(loss_scale.scalers), script=script and script.offer())
        roster = admit(group, self._within, own, facts, attempt.give_up)
        comm = Communicator(group, device)
        if comm.rank in roster.refused:
            # Wait for a signal before raising. If this rank exited now, it would reset connections
            # from which the other ranks may still be reading.
            with suppress(PeerError):
                if roster.staying:
                    comm.receive_state(roster.staying[0])
            reason = roster.refused[comm.rank]
            kind = NobodyStaysError if reason == NOBODY_STAYS else ValueError
            raise kind(f"scape: regroup refuses rank {comm.rank}: {reason}")
        for rank, reason in sorted(roster.refused.items()):
            warnings.warn(f"scape: regroup goes on without rank {rank}: {reason}", stacklevel=7)
        told = within_replica(self._within, (Findings.of(roster), len(trainings) > 1))
        findings = Findings.merged([each for each, _ in told])
        leader, is_logged = findings.sound_leader(roster), self._training.health.is_watched
        for rank, note in () if is_logged else sorted(findings.notes.items()):
            warnings.warn(f"scape: in this regroup, rank {rank} {note}", stacklevel=7)

        if script is not None:
            with all_or_none(self._within, attempt.give_up):
                script.move(ScriptRoute.of(roster, comm, leader))
        contribution = roster.contribution(comm.rank)
        if self._pending is not None and contribution == int(self._training.has_state):
            self._take(self._pending)
        self._stop()
        self._training.optimizer.zero_grad()
        for training in trainings:
            training.all_scale = len({roster.every[r].scales for r in roster.staying}) == 1
            loss_scale.restart_step(training.optimizer)
        peers = [Peers(roster, i, comm.rank) for i in range(len(trainings))]
        new, lost, received = self._hand_over(attempt, peers, comm)
        if new is None:
            self._pending = None
            for training in trainings:
                training.replica.status, training.has_state = Status.LEFT, False
        else:
            self._take(new)
            join_failures(trainings, any(has_followers for _, has_followers in told))
            for training in trainings:
                training.health.resume(training.replica, findings.row, findings.before.scale)
            if any(comm.rank in Repair(each).damaged for each in peers):
                self._training.health.note_repair()
        return Regrouping(
            step=0 if roster.claim is None else roster.claim.calls,
            lost=lost,
            leader=leader,
            members=roster.staying,
            group=None if new is None else self._replica.replicas.group,
            rank=-1 if new is None else roster.staying.index(comm.rank),
            size=len(roster.staying),
            received_bytes=received,
            notes=findings.notes,
            loss_scale=findings.loss_scale,
        )

    def _expect_group(self, group: dist.ProcessGroup | None, leave: bool) -> dist.ProcessGroup:
        group = dist.group.WORLD if group is None else group
        if not isinstance(group, dist.ProcessGroup):
            raise TypeError(f"scape: process_group is {group!r}, expected a group with this rank")
        if not isinstance(leave, bool):
            raise TypeError(f"scape: leave is {leave!r}, expected True or False")
        expect_backend(group, self._training.device, self._training.options.transport)
        expect_no_capture(self._training.device)
        replica = self._replica
        if replica.status is Status.LEFT:
            return group
        if self._is_cut_short() and not replica.checks_waits:
            raise RuntimeError(
                "scape: regroup cannot go on from a step that was interrupted on this NCCL group, "
                "since kernels have used data that never arrived. Load a checkpoint, and start "
                "with TORCH_NCCL_BLOCKING_WAIT=1 or scape.integrations.torchft"
            )
        is_together = replica.regrouped or self._has_failed_in_regroup or not self._within
        if any(each.has_failed for each in self._replicas) and not is_together:
            raise RuntimeError(
                "scape: regroup cannot go on from this failure, since the other ranks of the "
                "replica may be waiting in the model's groups. Load a checkpoint; a model that is "
                "split over ranks needs one call of regroup before its first step"
            )
        return group

    def _is_cut_short(self) -> bool:
        return any(each.interrupted or each.in_step for each in self._replicas)

    def _stop(self) -> None:
        for replica in self._replicas:
            replica.stop()

    def _end_pending_work(self) -> None:
        """Ends all work in progress before a regroup. A pending delayed update is applied, so that
        a planned regroup does not lose it. An unfinished step counts as failed."""
        trainings = self._trainings
        if self._is_cut_short():
            fail_together(trainings, None, close=False)
        else:
            try:
                for training in trainings:
                    training.replica.settle("regroup()")
                    training.follow_changes()
                    training.replica.notice_edits()
                    training.replica.deliver()
                    training.replica.progress()
            except PeerError as error:
                fail_together(trainings, error, close=True)
            if any(s.engine.core.failed for each in self._replicas for s in each.parameter_sets):
                fail_together(trainings, None, close=True)
        if self._replica.interrupted:
            self._stop()

    def _join_request(self, leave: bool, refusal: str | None, facts: bytes) -> JoinRequest:
        training, replica, size = self._training, self._replica, self._training.node_size
        usable = [] if refusal else self._trainings
        own = [*map(candidacy.offered_settings, usable)]
        states = [(self._replicas, training.lineage, own)] if training.has_state else []
        if (pending := self._pending) is not None:
            states.append((pending.replicas, pending.lineage, pending.settings))
        claims = [_claim(replicas, lineage, not refusal) for replicas, lineage, _ in states]
        tensors = ((candidacy.trained_tensors(t), candidacy.untrained_tensors(t)) for t in usable)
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
            # True once a membership service has replaced the default callback.
            follows_furthest=replica.wants_change is not bool,
            places=[*map(candidacy.place_of, usable)],
            conditions=[condition_of(*each, training.device) for each in tensors],
            symptoms=training.health.symptoms(),
        )

    def _hand_over(
        self, attempt: _Attempt, peers: list[Peers], comm: Communicator
    ) -> tuple[_Successor | None, list[int], int]:
        """Collective among the admitted ranks. Moves the state, and returns the new state (None on
        a leaving rank), the lost ranks and the bytes received."""
        within, roster = self._within, peers[0].roster
        first, stays = roster.staying[0], comm.rank in roster.staying
        # Duplicate the model-parallel groups now. This is collective, and only at this point are
        # all ranks of the replica known to be in the same code.
        pairs = zip(self._trainings, peers) if stays else ()
        copies = [self._copy_parts(attempt, each, theirs.settings()) for each, theirs in pairs]
        with all_or_none(within, attempt.give_up):
            new = self._make_successor(attempt, peers, comm, copies) if stays else None
            moved = [self._move(attempt, each, new) for each in peers]
        if new is not None and roster.follows_failure:
            adoptions = [adopt for r in new.replicas for adopt in transfer.equalize_copies(r)]
            with all_or_none(within, attempt.give_up):
                for adopt in adoptions:
                    adopt()

        if new is not None and new.has_state:
            self._pending = new
        with all_or_none(within, attempt.give_up):
            if new is None:
                _signal(comm, [first])
                comm.receive_state(first)
            else:
                for rank in roster.leaving if comm.rank == first else ():
                    comm.receive_state(rank)
                # This is a barrier, after which all remaining ranks have the new state.
                new.replicas[0].replicas.same([None])
                _signal(comm, roster.leaving if comm.rank == first else [])
        _release([made for made in attempt.made if new is None or made not in new.made])
        return new, moved[0][0], sum(received for _, received in moved)

    def _copy_parts(
        self, attempt: _Attempt, training: Training, settings: LeaderSettings
    ) -> list[PrivateParts]:
        """Collective within the replica. Duplicates the model-parallel groups once for step(), and
        with a delay once more for the background work."""
        parts, device = training.replica.parts, training.device
        on_host = is_staged(attempt.group, device)
        survives = on_host or link_of(attempt.group) is not None
        copies = [PrivateParts(parts, device, training.declared.tied_groups, survives)]
        if _options_under(settings, training).delay:
            copies.append(PrivateParts(parts, device, (), survives, on_host))
        attempt.private += [groups for each in copies for groups in each.all]
        return copies

    def _make_successor(
        self,
        attempt: _Attempt,
        peers: list[Peers],
        comm: Communicator,
        copies: list[list[PrivateParts]],
    ) -> _Successor:
        """Collective among the remaining ranks. Builds the new replicas, still without state."""
        roster, device = peers[0].roster, self._training.device
        staying = attempt.subgroup(roster.staying, device)
        _signal(comm, sorted(roster.refused) if comm.rank == roster.staying[0] else [])
        groups = [attempt.part(staying, each.partition, device) for each in peers]
        settings, has_state = [each.settings() for each in peers], roster.claim is not None
        every = zip(self._trainings, groups, settings, copies)
        replicas = [self._make_replica(attempt, *each) for each in every]
        return _Successor(replicas, roster.lineage(), settings, has_state, [*attempt.made])

    def _make_replica(
        self,
        attempt: _Attempt,
        training: Training,
        group: dist.ProcessGroup,
        settings: LeaderSettings,
        copies: list[PrivateParts],
    ) -> Replica:
        old, options = training.replica, _options_under(settings, training)
        device, size = training.device, training.node_size
        parts, private, tail = old.parts.with_replicas(group), None, None
        # Hierarchical sync needs private groups too, since shared ones would outlive this replica.
        if options.runs_beside_model or size > 1:
            private = PrivateGroups(
                group, size, device, options.node_pg_options, is_delayed=bool(options.delay)
            )
            attempt.private.append(private)
        if options.delay:
            tail = TailGroups(group, size, parts, device, copies[1], options.node_pg_options)
            attempt.private.append(tail.replicas)

        groups, replicas = OwnGroups(private, tail, copies[0]), Communicator(group, device)
        replica = training.make_replica(replicas, parts, old.local, groups, options)
        attempt.replicas.append(replica)
        if options.overlap_masks is None and not options.runs_beside_model:
            # NCCL can deadlock if two groups run concurrently. A single-process job has no other
            # group, so overlapping the masks is safe there.
            is_alone = dist.get_world_size() == 1 or group is dist.group.WORLD
            is_safe = (is_alone or not replicas.nccl) and not training.shares_step()
            replica.overlap_masks = is_safe and size == 1 and not parts.groups
        engine = options.for_engine(settings.max_grad_norm)
        engine["keep_weight_residual"] = any(n.weight_residual_kept for n in settings.sets)
        for parameter_set, notes in zip(replica.parameter_sets, settings.sets):
            for i, p in enumerate(parameter_set.parameters):
                p.is_constrained = i in notes.constrained
        param_groups = settings.merged(training.optimizer.param_groups)
        replica.start_engines(engine, [settings_of(each, options.density) for each in param_groups])
        return replica

    def _move(
        self, attempt: _Attempt, peers: Peers, new: _Successor | None
    ) -> tuple[list[int], int]:
        """Transfers one optimizer's weights and state. Collective among the ranks that send or
        receive them. Returns the lost ranks and the bytes received."""
        training, roster, ranks = self._trainings[peers.optimizer], peers.roster, peers.movers
        device, size, rank = training.device, training.node_size, attempt.group.rank()
        if rank not in ranks:
            return [], 0
        replica = None if new is None else new.replicas[peers.optimizer]
        if (old := None if roster.contribution(rank) is None else training.replica) is not None:
            restart_nonfinite(old)
        if replica is not None and len(ranks) == replica.comm.size:
            group = replica.comm.group
        else:
            group = attempt.subgroup(ranks, device)
            (movers := Communicator(group, device)).connect(pairwise=True)
            length = sum(p.length for p in training.replica.synced)
            if not movers.nccl:
                prime(group, device, max(movers.gather_sizes(length)) // size, warms_up=False)
        lost: list[int] = []
        untrained = candidacy.untrained_tensors(training)
        tensors = {**candidacy.trained_tensors(training), **untrained}
        received = Repair(peers).run(Communicator(group, device), tensors)
        if roster.claim is not None:
            comm, notes = Communicator(group, device), peers.settings().sets
            lost, count = transfer.move_replica(comm, replica, old, roster.claim, notes)
            received += count
        elif replica is not None:
            replica.broadcast_weights()

        # Frozen parameters are copied only if new ranks join. Buffers are always copied, because
        # any forward pass may change them.
        untrained = {
            name: tensor
            for name, tensor in untrained.items()
            if roster.has_newcomers or not isinstance(tensor, torch.nn.Parameter)
        }
        if untrained:
            source = ranks.index(peers.givers[0])
            place = training.replica.replicas.rank % size, size
            how = untrained, place, None if replica is None else replica.within
            received += transfer.copy_untrained(Communicator(group, device), source, *how)
        return [node * size + i for node in lost for i in range(size)], received

    def _take(self, new: _Successor) -> None:
        """Replaces the present state with `new`."""
        group = new.replicas[0].replicas.group
        _release([made for made in self._made_groups if made is not group])
        self._made_groups = [made for made in self._made_groups if made is group] + new.made
        self._training.lineage, self._pending = new.lineage, None
        for training, replica, settings in zip(self._trainings, new.replicas, new.settings):
            set_options(training.optimizer.param_groups, settings.options)
            training.options = _options_under(settings, training)
            training.optimizer.max_grad_norm = settings.max_grad_norm
            replica.succeed(training.replica)
            replica.schedule.restore(settings.schedule)
            replica.pace.restart()
            replica.set_shares(Shares())
            training.attendance = None
            replica.audit.succeed(training.replica.audit, replica.calls)
            replica.local.replicas = replica.replicas
            training.use(replica)
            if training.hooks is not None:
                training.hooks.end_passes()
            training.attach(new.has_state)
