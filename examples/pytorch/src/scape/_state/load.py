# SPDX-License-Identifier: Apache-2.0
"""Validates a state in the format of format.py, converts it if need be, and restores it."""

import zlib
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from .._comm.collectives import objects_of
from .._engine.engine import Validated
from .._model.inventory import ModelInventory
from .._model.parameters import Parameter
from .._model.storage import expect_present
from .._step.replica import Replica
from .._watch.audit import listed
from . import migrations
from .format import Notes, Parts, rank_of, record_key
from .geometry import layout_of
from .in_flight import restore_delay
from .local import LocalState, OverwriteWarning
from .momenta import MOMENTA, mean_momenta
from .names import ADVICE, match_sets
from .record import Record
from .replica_keys import all_replicas, replicas_in, this_replica
from .reshard import Resharding, Summary
from .saved_turns import DEFERRED, restored_turns, unpack_deferred
from .stored import Stored, in_memory


class SavedState:
    """Loads a saved state in three phases. The constructor validates it locally, read() validates
    it collectively, and only restore() modifies the optimizer. A "saved rank" is a rank in the
    group of replicas that saved the state.

    Attributes:
        step: how many steps the run had taken.
        groups: the options of the groups as this rank saved them, if the state has them.
        training: the id that Lineage describes, if the state has it.
    """

    # The (taken, skipped) step counts to resume from. Set only for the state of a failed step.
    _reached: tuple[int, int] | None = None

    def __init__(self, parts: Parts, inventory: ModelInventory, replica: Replica) -> None:
        for key in filter(lambda key: torch.is_tensor(parts[key]), parts):
            expect_present(parts[key], f"the state's entry '{key}'", ValueError)
        self._parts, self._replica, self._sets = {**parts}, replica, replica.parameter_sets
        self._inventory, self._ranks = inventory, int(parts["ranks"])
        self._same = self._ranks == replica.replicas.size
        self._keys = self._find_keys()
        self._index = self._reference_rank()
        own, sets = self._keys[self._index], range(len(self._sets))

        self._notes = self._notes_of(self._index)
        self._ranks_per_node = int(self._notes["ranks_per_node"])
        self._read_local(self._keys.get(replica.replicas.rank, "") if self._same else own)
        self._check_notes()
        self._deferred = unpack_deferred(parts.get(f"{own}{DEFERRED}"))
        self.groups: list[dict[str, Any]] | None = self._notes.get("groups")
        self.training: int | None = self._notes.get("training")
        saved_sets = range(len(self._notes["buckets"]))
        # Read this rank's records into memory, since the engines may load them without conversion.
        for key in (record_key(own, b) for b in saved_sets if self._same):
            self._parts[key] = in_memory(parts[key])
        self._records: dict[tuple[int, int], Record] = {}  # by saved rank and saved set
        names = [*map(self._names_in, saved_sets)]
        self._matches = match_sets(names, [each.parameters for each in self._sets])
        self._check_updated()
        self.step: int = sum(self._reached) if self._reached else self._open(self._index, 0).calls
        self._fitting = [*map(self._fits, sets)]
        self._summaries = [self._summarize(match.parameter_set) for match in self._matches]
        self._read: list[Validated] = []
        ranks = (r for r in self._share() if r in self._keys and replica.muon.hidden)
        entries = ((parts.get(f"{self._keys[r]}{MOMENTA}"), self._notes_of(r)) for r in ranks)
        self._momenta = mean_momenta(entries)

    def read(self) -> None:
        """Collective. Reads and verifies the records, and reshards them if necessary. An error may
        be raised on only some ranks, but then only after the last collective.
        """
        replicas = self._replica.replicas
        run = zlib.crc32(repr((self._ranks, self._ranks_per_node, self._matches)).encode())
        every = objects_of(replicas.group, (run, len(self._keys), self._fitting))
        if any(other != run for other, _, _ in every):
            raise ValueError("the ranks were given the states of different runs")
        exchange = not self._reached and any(held < self._ranks for _, held, _ in every)
        reshardings = {}
        for b, (each, match) in enumerate(zip(self._sets, self._matches)):
            if not all(fitting[b] for _, _, fitting in every):
                sources = self._summaries[b], partial(self._record, match.parameter_set), replicas
                by_name = not self._only_drops(b)
                reshardings[b] = Resharding(each, match.indices, *sources, by_name)
        converted = {
            b: resharding.read(self._sets[b].engine, self._index, exchange, self._reached)
            for b, resharding in reshardings.items()
        }
        self._read = [
            converted.get(b) or each.engine.read_own(self._own_bytes(b))
            for b, each in enumerate(self._sets)
        ]
        for match, summaries in zip(self._matches, self._summaries):
            for rank in summaries:
                self._record(match.parameter_set, rank).core.verify()
        self._restore_migrated = migrations.read_local_moments(
            self._notes, self._verified_records, self._replica
        )

    def restore(self) -> OverwriteWarning | None:
        """Collective. Writes the state that read() has validated into the optimizer."""
        self._restore_constraints()
        for parameter_set, match, (step, restore) in zip(self._sets, self._matches, self._read):
            restore()
            engine = parameter_set.engine
            engine.has_moved = step > 0
            notes = self._notes["buckets"][match.parameter_set]
            steps = [0 if j is None else notes["steps"][j] for j in match.indices]
            engine.steps.copy_(torch.tensor(steps))
            withheld = set(notes["withheld"] if engine.weight_residual_kept else ())
            parameter_set.withheld = {i for i, j in enumerate(match.indices) if j in withheld}
        self._restore_turns()
        if self._replica.muon.hidden:
            self._replica.muon.adopt(self._replica.replicas, self._momenta)
        self._replica.calls = self.step
        self._replica.repeats = int(self._notes.get("repeats", 0))
        self._replica.schedule.restore(self._notes)
        restore_delay(self._replica, self._notes, self._matches)
        warning = self._restore_local()
        has_bases = "damping" in self._open(self._index, 0).header["sections"]
        if has_bases and not self._sets[0].engine.damping:
            self._replica.audit.warn(
                "the state was saved with damping, and this optimizer has none; pass damping to "
                "continue that run"
            )
        return warning

    def _restore_constraints(self) -> None:
        """Collective. Switches damping off where the saved run had. The engines then read the
        records again, since a state is bitwise the saved one only with the same damped matrices."""
        has_changed = False
        for parameter_set, match in zip(self._sets, self._matches):
            saved = self._notes["buckets"][match.parameter_set].get("constrained", ())
            indices = [i for i, j in enumerate(match.indices) if j in saved]
            has_changed |= parameter_set.switch_damping_off(indices)
        if has_changed:
            self._read = []
            self.read()

    def _find_keys(self) -> dict[int, str]:
        """Maps saved ranks to their keys in the state. The result covers all replicas of this
        rank's model partition if the state has them, and otherwise only this rank.
        """
        replica = this_replica(self._replica)
        if len(every := all_replicas(self._parts, replica.part)) == self._ranks:
            return dict(enumerate(every))
        alike = [r.rank for r in replicas_in(self._parts) if r[1:] == replica[1:]]
        if self._same and len(alike) == 1:
            return {replica.number: alike[0]}
        saved = sorted({rank_of(key) for key in self._parts if key != "ranks"}, key=int)
        own, rank = replica.rank, self._replica.replicas.rank
        split = bool(self._replica.parts.meshes)
        if self._same and own in saved:
            whole = not split and len(saved) == self._ranks and saved[rank] == own
            return dict(enumerate(saved)) if whole else {rank: own}
        if split:
            raise ValueError(
                f"the state has the parts of ranks {saved}, which are not all replicas of this "
                "rank's part of the model; split the model as it was saved and load with "
                "torch.distributed.checkpoint, or start the same ranks"
            )
        if self._ranks != len(saved):
            raise ValueError(
                f"the state has only the parts of ranks {saved} of {self._ranks}; call "
                "consolidate_state_dict on every rank before state_dict, or give dcp.load "
                "scape.LoadPlanner; where the others are lost, go on with the weights and a new "
                "optimizer"
            )
        return dict(enumerate(saved))  # the saving group may have had other global ranks

    def _reference_rank(self) -> int:
        """Returns the saved rank from which this rank takes the metadata and tensor names."""
        return int(self._replica.replicas.rank) % self._ranks

    def _notes_of(self, rank: int) -> Notes:
        key = self._keys[rank]
        return migrations.upgraded_notes(self._parts, key, rank, self._inventory, self._replica)

    def _names_in(self, saved_set: int) -> dict[int, str]:
        """Returns the names of a saved set's tensors by index, without the unused ones."""
        unused = self._notes["buckets"][saved_set].get("unused", ())
        names = self._open(self._index, saved_set).layout.names
        return {j: name for j, name in enumerate(names) if j not in unused}

    def _only_drops(self, b: int) -> bool:
        """Whether set `b` is its saved set without some unused tensors, in the same order."""
        saved_set, indices = self._matches[b]
        has_unused = bool(self._notes["buckets"][saved_set].get("unused"))
        return has_unused and indices == [*self._names_in(saved_set)]

    def _verified_records(self, saved_set: int) -> list[Record]:
        """Returns the records of a saved set that this rank verifies."""
        records = [self._record(saved_set, rank) for rank in self._share()]
        for record in records:
            record.core.verify()
        return records

    def _summarize(self, saved_set: int) -> dict[int, Summary]:
        failed, per_node = self._reached is not None, self._ranks_per_node
        present = sorted(self._keys) if failed else range(self._ranks)
        # The lowest saved rank at each position within a node.
        first = {rank % per_node: rank for rank in reversed(present)}
        if missing := set(range(per_node)) - first.keys():
            raise ValueError(f"the state has no part of any node's rank {min(missing)}")
        records = {r: self._record(saved_set, r) for r in self._share() if r in present}
        return {r: Summary.of(each, r in first.values(), failed) for r, each in records.items()}

    def _share(self) -> list[int]:
        """Returns the saved ranks whose records this rank verifies. Each record is assigned to
        exactly one rank, which also inherits its residual unless the node size has changed.
        """
        rank, per_node = self._replica.replicas.rank, self._replica.ranks_per_node
        if self._same:
            return [rank]
        nodes = self._replica.replicas.size // per_node
        places = enumerate(divmod(saved, self._ranks_per_node) for saved in range(self._ranks))
        return [r for r, (node, i) in places if node % nodes * per_node + i % per_node == rank]

    def _own_bytes(self, b: int) -> torch.Tensor:
        return self._parts[record_key(self._keys[self._index], self._matches[b].parameter_set)]

    def _open(self, rank: int, saved_set: int) -> Record:
        if (rank, saved_set) not in self._records:
            key = record_key(self._keys[rank], saved_set)
            record = Record(self._parts[key], self._parts.get(f"{key}-checksums"), key)
            # read() verifies records that are in files
            if not isinstance(self._parts[key], Stored):
                record.core.verify()
            found = record.header["rank"], record.layout.ranks * self._ranks_per_node
            if found != (rank // self._ranks_per_node, self._ranks):
                raise ValueError(
                    f"part {rank} of the state's {self._ranks} was saved by another rank, or with "
                    "another number of ranks"
                )
            self._records[rank, saved_set] = record
        return self._records[rank, saved_set]

    def _record(self, saved_set: int, rank: int) -> Record:
        """Returns a saved rank's record of a saved set, with `layout.starts` filled in."""
        record = self._open(rank, saved_set)
        if not record.layout.starts:
            starts = self._notes_of(rank)["buckets"][saved_set]["starts"]
            record.layout = replace(record.layout, starts=starts)
        return record

    def _fits(self, b: int) -> bool:
        """Whether the engine of set `b` can load this rank's saved record without resharding."""
        saved = self._record(self._matches[b].parameter_set, self._index)
        layout = layout_of(self._sets[b])
        if not self._same or self._ranks_per_node != self._replica.ranks_per_node:
            return False
        if self._reached or saved.core.has_mean() or not saved.layout.covers_alike(layout):
            return False
        return self._sets[b].engine.can_adopt(saved.layout.boundaries)

    def _read_local(self, own: str) -> None:
        parts, same = self._parts, self._same
        self._local: LocalState | None = None
        self._local_is_lost = not same and any(key.endswith("-local") for key in parts)
        if (packed := parts.get(f"{own}-local")) is None:
            return
        saved = LocalState(in_memory(packed))
        if same:
            saved.expect_fit(self._replica.local)
            self._local = saved
        elif saved.state:
            raise ValueError(
                f"the state has the rank-local parameters of {int(parts['ranks'])} ranks, which "
                "cannot be resharded; start as many ranks as saved it"
            )

    def _restore_turns(self) -> None:
        for each, (saved_set, indices) in zip(self._sets, self._matches):
            notes = self._notes["buckets"][saved_set]
            layout = self._record(saved_set, self._index).layout
            deferred = self._deferred.get(saved_set, {})
            each.turns = restored_turns(each, indices, layout, notes, deferred)

    def _restore_local(self) -> OverwriteWarning | None:
        replica = self._replica
        warning = None if self._local is None else self._local.restore(replica.local)
        if self._local_is_lost:
            replica.audit.warn(
                "the state's rank-local tensors are of another number of ranks and are not "
                "restored; the model keeps its values, which may mix those of several ranks if "
                "they come from torch.distributed.checkpoint"
            )
        moments_are_saved = self._local is not None and bool(self._local.state)
        restarted = [] if moments_are_saved else replica.local.parameters
        for p in restarted:
            replica.local.load(p, {})
        self._restore_migrated()
        self._check_restarted(restarted)
        return warning

    def _check_restarted(self, parameters: list[Parameter]) -> None:
        """Collective. Audits the rank-local parameters that the state does not have."""
        self._replica.audit.check_rank_local(parameters)

    def _check_updated(self) -> None:
        for each, (saved_set, indices) in zip(self._sets, self._matches):
            updated = set(self._notes["buckets"][saved_set].get("updated", ()))
            for p, j in zip(each.parameters, indices):
                if j is not None and (j in updated) != p.takes_updates:
                    was, now = ("Muon", "AdamW") if j in updated else ("AdamW", "Muon")
                    raise ValueError(
                        f"parameter '{p.name}' was saved under {was} and is under {now} now; make "
                        "the optimizer as it was saved, or go on with the weights and a new one"
                    )

    def _check_notes(self) -> None:
        saved = self._notes["buckets"]
        there = {name: text for notes in saved for name, text in notes["sharding"].items()}
        here = {p.name: p.describe() for each in self._sets for p in each.parameters}
        for p in self._replica.local.parameters:
            if p.name in there and p.name not in here:
                raise ValueError(f"parameter '{p.name}' was synced and is rank-local now{ADVICE}")
        if changed := [name for name, text in here.items() if there.get(name, text) != text]:
            first, *others = changed
            also = f" ({listed(others)} changed too)" if others else ""
            raise ValueError(
                f"parameter '{first}' was saved with {there[first]} and has {here[first]}{also}"
                f"{ADVICE}"
            )
        count = sum(len(notes["steps"]) > len(notes.get("unused", ())) for notes in saved) or 1
        if count != len(self._sets):
            raise ValueError(
                f"the saved parameters had {count} combinations of dtype and sharding, and "
                f"these have {len(self._sets)}{ADVICE}"
            )
