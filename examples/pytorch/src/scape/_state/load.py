# SPDX-License-Identifier: Apache-2.0
"""Validates a state in the format of format.py, converts it if need be, and restores it."""

from __future__ import annotations

import zlib
from typing import Any

import torch
import torch.distributed as dist

from .._core import parse_state
from .._engine.engine import Validated
from .._model.storage import expect_present
from .._step.audit import listed
from .._step.replica import Replica
from .adamw import gather_entry
from .engine_state import EngineState, Header
from .format import Parts, bucket_key, rank_of, read_notes
from .local import LocalState, OverwriteWarning
from .names import ADVICE, match_sets
from .replica_keys import all_replicas, replicas_in, this_replica
from .state_conversion import Conversion
from .state_layout import flat_starts, layout_of
from .state_transfer import gather_objects


class SavedState:
    """The constructor validates one part without the other ranks, and read() the rest with them.
    Nothing changes until restore().

    Attributes:
        step: how many steps the run had taken.
        groups: the options of the groups as this rank saved them, if the state has them.
    """

    def __init__(self, parts: Parts, replica: Replica) -> None:
        for key in filter(lambda key: torch.is_tensor(parts[key]), parts):
            expect_present(parts[key], f"the state's entry '{key}'", ValueError)
        self._parts, self._replica, self._parameter_sets = parts, replica, replica.parameter_sets
        self._ranks = int(parts["ranks"])
        self._same = self._ranks == replica.replicas.size
        self._keys = self._find_keys()
        rank = (
            replica.replicas.rank
        )  # of another number of ranks, one with its position in the node
        self._index = rank if self._same else rank % replica.ranks_per_node % self._ranks
        own = self._keys[self._index]

        self._notes = read_notes(parts.get(f"{own}-notes"))
        self._ranks_per_node = int(self._notes.get("ranks_per_node", 1))
        self._read_local(parts, own, self._same)
        self._check_notes()
        self.groups: list[dict[str, Any]] | None = self._notes.get("groups")
        parsed = [self._parse(self._index, b) for b in range(len(self._parameter_sets))]
        self._matches = match_sets([header["names"] for _, header in parsed], self._parameter_sets)
        self._own = [
            self._engine_state(self._index, b, *parsed[match.parameter_set])
            for b, match in enumerate(self._matches)
        ]
        self.step: int = self._own[0].common["steps"] + self._own[0].common["skipped"]
        self._fitting = [*map(self._fits, range(len(self._parameter_sets)))]
        self._read: list[Validated] = []

    def read(self) -> None:
        """Collective. May raise on some ranks only, after the last collective."""
        replicas, count = self._replica.replicas, len(self._parameter_sets)
        run = zlib.crc32(repr((self._ranks, self._ranks_per_node, self._matches)).encode())
        every = gather_objects((run, len(self._keys), self._fitting), replicas)
        if any(other != run for other, _, _ in every):
            raise ValueError("the ranks were given the states of different runs")
        exchange = any(held < self._ranks for _, held, _ in every)
        fitting = [all(flags[b] for _, _, flags in every) for b in range(count)]
        conversions = {b: self._convert(b, exchange) for b in range(count) if not fitting[b]}
        for b, parameter_set in enumerate(self._parameter_sets):
            if b in conversions:
                self._read.append(parameter_set.engine.read_own(conversions.pop(b).result()))
            elif self._same:
                self._read.append(parameter_set.engine.read_own(self._own[b].bytes))
            else:
                peers = range(self._index, self._ranks, self._ranks_per_node)
                states = [self._bytes(index, self._matches[b].parameter_set) for index in peers]
                self._read.append(parameter_set.engine.read_all(states))

    def restore(self) -> OverwriteWarning | None:
        """Collective."""
        for parameter_set, match, (step, restore) in zip(
            self._parameter_sets, self._matches, self._read
        ):
            restore()
            engine = parameter_set.engine
            engine.has_moved = step > 0
            if self._notes:
                notes = self._notes["buckets"][match.parameter_set]
                engine.steps.copy_(torch.tensor([notes["steps"][j] for j in match.indices]))
                withheld = set(notes["withheld"] if engine.weight_residual_kept else ())
                parameter_set.withheld = {i for i, j in enumerate(match.indices) if j in withheld}
            else:
                engine.steps.fill_(step - engine.core.report(engine.stream())["skipped_steps"])
                parameter_set.withheld = set()
        return self._restore_local()

    def _find_keys(self) -> dict[int, str]:
        """Of the parts that this rank can use, by their rank among the replicas that saved them:
        all of them, or its own."""
        replica = this_replica(self._replica)
        if len(every := all_replicas(self._parts, replica.part)) == self._ranks:
            return dict(enumerate(every))
        alike = [r.rank for r in replicas_in(self._parts) if r[1:] == replica[1:]]
        if self._same and len(alike) == 1:
            return {replica.number: alike[0]}
        saved = sorted({rank_of(key) for key in self._parts if key != "ranks"}, key=int)
        own, rank = str(dist.get_rank()), self._replica.replicas.rank
        split = bool(self._replica.parts.meshes)
        if self._same and own in saved:
            whole = not split and len(saved) == self._ranks and saved[rank] == own
            return dict(enumerate(saved)) if whole else {rank: own}
        if split:
            raise ValueError(
                f"the state has the parts of ranks {saved}, which are not all replicas of this "
                "rank's part of the model; split the model as it was saved and load with "
                "torch.distributed.checkpoint. A state of release 0.3 needs the same ranks"
            )
        if self._ranks != len(saved):
            raise ValueError(
                f"the state has only the parts of ranks {saved} of {self._ranks}; call "
                "consolidate_state_dict before state_dict, or give dcp.load scape.LoadPlanner; "
                "where the others are lost, go on with the weights and a new optimizer"
            )
        return dict(enumerate(saved))  # perhaps of a group of other ranks

    def _bytes(self, index: int, saved_bucket: int) -> torch.Tensor:
        return self._parts[bucket_key(self._keys[index], saved_bucket)].cpu()

    def _parse(self, index: int, saved_bucket: int) -> tuple[torch.Tensor, Header]:
        state = self._bytes(index, saved_bucket)
        header = parse_state(state)
        found = header["rank"], header["ranks"] * self._ranks_per_node
        if found != (index // self._ranks_per_node, self._ranks):
            raise ValueError(
                f"part {index} of the state's {self._ranks} was saved by another rank, or with "
                "another number of ranks"
            )
        return state, header

    def _engine_state(self, index: int, b: int, state: torch.Tensor, header: Header) -> EngineState:
        """Of saved rank `index`, with the parameters of bucket `b`."""
        saved_bucket, indices = self._matches[b]
        notes = self._notes
        if index != self._index:
            notes = read_notes(self._parts.get(f"{self._keys[index]}-notes"))
        starts = notes["buckets"][saved_bucket].get("starts") if notes else None
        if starts is None:
            lengths = sorted(zip(indices, (p.length for p in self._parameter_sets[b].parameters)))
            position = index % self._ranks_per_node
            starts = flat_starts([length for _, length in lengths], position, self._ranks_per_node)
        return EngineState(state, header, starts)

    def _fits(self, b: int) -> bool:
        """Whether the engine reads the saved bytes as they are."""
        parameter_set, saved = self._parameter_sets[b], self._own[b]
        layout = layout_of(parameter_set)
        if self._ranks_per_node != self._replica.ranks_per_node:
            return False
        if not saved.layout.covers_alike(layout):
            return False
        if not self._same or saved.layout.boundaries == layout.boundaries:
            return True
        return bool(parameter_set.engine.core.other_boundaries(saved.bytes))  # which it then adopts

    def _convert(self, b: int, exchange: bool) -> Conversion:
        """Collective with `exchange`."""
        saved_bucket, indices = self._matches[b]
        parts = {self._index: self._own[b]}
        for index in () if exchange else self._keys.keys() - parts.keys():
            parts[index] = self._engine_state(index, b, *self._parse(index, saved_bucket))
        conversion = Conversion(
            self._parameter_sets[b], indices, parts, self._replica.replicas, exchange
        )
        conversion.run()
        return conversion

    def _read_local(self, parts: Parts, own: str, same: bool) -> None:
        self._local: LocalState | None = None
        self._local_is_lost = not same and any(key.endswith("-local") for key in parts)
        if (packed := parts.get(f"{own}-local")) is None:
            return
        saved = LocalState(packed)
        if same:
            saved.expect_fit(self._replica.local)
            self._local = saved
        elif saved.state:
            raise ValueError(
                f"the state has the rank-local parameters of {int(parts['ranks'])} ranks, which "
                "cannot be resharded; start as many ranks as saved it"
            )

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
        own = {p.name: p for p in replica.local.parameters if not moments_are_saved}
        for p in own.values():
            replica.local.load(p, {})
        for parameter_set in self._parameter_sets:  # earlier releases synced these parameters
            for i, p in enumerate(parameter_set.parameters):
                if p.placeholder and p.name in own:
                    step = int(parameter_set.engine.steps[i])
                    replica.local.load(
                        own[p.name], gather_entry(parameter_set, i, step, replica.replicas)
                    )
                if p.placeholder and "placeholders" not in self._notes:
                    parameter_set.forget(i)
        replica.audit.check_rank_local([*own.values()])
        return warning

    def _check_notes(self) -> None:
        saved = self._notes.get("buckets", [{"sharding": {}}])
        there = {name: text for notes in saved for name, text in notes["sharding"].items()}
        here = {
            p.name: p.describe()
            for parameter_set in self._parameter_sets
            for p in parameter_set.parameters
        }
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
        if len(saved) != len(self._parameter_sets):
            raise ValueError(
                f"the saved parameters had {len(saved)} combinations of dtype and sharding, and "
                f"these have {len(self._parameter_sets)}{ADVICE}"
            )
