# SPDX-License-Identifier: Apache-2.0
"""The format of the optimizer's state_dict.

As with torch.optim, "state" has an entry per parameter. Shards do not follow tensors, so the
first parameter's entry holds everything and the others a 0:

    {"scape": {"ranks": number of replicas,
               "<global rank>": the first bucket's state as bytes, in the C++ checkpoint format,
               "<global rank>-1": the second bucket's, and so on,
               "<global rank>-notes": compressed JSON; see own_parts(),
               "<global rank>-local": its rank-local tensors, if any; see local_state}}

Keys differ between ranks, so that torch.distributed.checkpoint takes nothing for a copy. All values
are tensors, because it misplaces others below an integer key. In 0.2, "state" itself was this dict,
with one bucket and no notes.
"""

from __future__ import annotations

import copy
import json
import warnings
import zlib
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from .adamw_state import gather_entry
from .communicator import Communicator, explain_errors
from .engine import Validated
from .local_state import LocalState, OverwriteWarning, pack
from .parallel import describe
from .sync import Sync

KEY = "scape"
Parts = dict[str, Any]


class Part(dict[str, Any]):
    """One rank's part of the state. Files often hold rank 0's alone."""

    def __reduce__(self) -> tuple[Any, ...]:
        warnings.warn(
            "scape: this is one rank's part of the optimizer's state; if other ranks do not save "
            "theirs too, call consolidate_state_dict() before state_dict()",
            stacklevel=2,
        )
        return OrderedDict, (), None, None, iter(self.items())

    def __deepcopy__(self, memo: dict[int, Any]) -> Part:
        return Part({key: copy.deepcopy(value, memo) for key, value in self.items()})


def rank_of(key: str) -> str:
    return key.partition("-")[0]


def _bucket_key(rank: object, bucket: int) -> str:
    return f"{rank}-{bucket}" if bucket else str(rank)


def plain_options(group: dict[str, Any]) -> dict[str, Any]:
    """The options of a group that JSON can hold."""
    found: dict[str, Any] = {}
    for option, value in group.items():
        if torch.is_tensor(value) and value.numel() == 1:
            value = value.item()
        items = value if isinstance(value, (tuple, list)) else [value]
        if option != "params" and all(isinstance(x, (int, float, str, type(None))) for x in items):
            found[option] = list(value) if items is value else value
    return found


def own_parts(sync: Sync, groups: Sequence[dict[str, Any]], placeholders: bool) -> Parts:
    """`placeholders` says whether the buckets are those of parameters.with_placeholders()."""
    notes = {
        "ranks_per_node": sync.ranks_per_node,
        "placeholders": placeholders,
        "groups": [plain_options(group) for group in groups],
        "buckets": [
            {
                "sharding": {p.name: describe(p.tensor) for p in bucket.parameters},
                "steps": bucket.engine.steps.tolist(),
                "withheld": sorted(bucket.withheld),
            }
            for bucket in sync.buckets
        ],
    }
    rank = dist.get_rank()
    parts: Parts = {"ranks": torch.tensor(sync.replicas.size, device="cpu")}
    for b, bucket in enumerate(sync.buckets):
        parts[_bucket_key(rank, b)] = bucket.engine.core.save(bucket.engine.stream())
    packed = bytearray(zlib.compress(json.dumps(notes).encode()))
    parts[f"{rank}-notes"] = torch.frombuffer(packed, dtype=torch.uint8).clone()
    if (own := pack(sync.local)) is not None:
        parts[f"{rank}-local"] = own
    return parts


def gather_parts(own: Parts, comm: Communicator, to: int) -> Parts | None:
    """Collective. Returns the parts of all ranks on rank `to`."""
    keys = [key for key in own if key != "ranks"]
    every = [keys] * comm.size
    with explain_errors():
        dist.all_gather_object(every, keys, comm.group)
        if comm.rank != to:
            for key in keys:
                comm.send_state(own[key], to)
            return None
        parts = {"ranks": own["ranks"]}
        for rank in range(comm.size):
            for key in every[rank]:
                parts[key] = own[key] if rank == to else comm.receive_state(rank)
    return parts


def find_parts(state: dict[Any, Any]) -> Parts | None:
    """In the "state" of a state_dict of any release."""
    if "ranks" in state:
        return state
    entries = (entry.get(KEY) for entry in state.values() if isinstance(entry, dict))
    return next((parts for parts in entries if isinstance(parts, dict) and "ranks" in parts), None)


def has_placeholders(state_dict: Any, entries: int) -> bool:
    """Whether a state has a place for each of the groups' `entries`, even repeated and rank-local
    ones. Releases before the note did. False for what is no valid state."""
    try:
        parts = find_parts(state_dict["state"]) or {}
        notes = _read_notes(next((parts[key] for key in parts if key.endswith("-notes")), None))
        places = sum(len(bucket["steps"]) for bucket in notes["buckets"]) if notes else entries
        return bool(parts) and bool(notes.get("placeholders", places == entries))
    except (AttributeError, KeyError, TypeError, ValueError):
        return False


def restore_rank_local(model: torch.nn.Module, state_dict: dict[str, Any]) -> bool:
    """Gives `model` this rank's own tensors from a whole state of as many ranks, without an
    optimizer. Returns whether the state has them."""
    parts = find_parts(state_dict.get("state", {})) or {}
    packed = parts.get(f"{dist.get_rank()}-local")
    if packed is None or int(parts["ranks"]) != dist.get_world_size():
        return False
    LocalState(packed).restore_model(model)
    return True


def _read_notes(packed: torch.Tensor | None) -> dict[str, Any]:
    if packed is None:
        return {}
    try:
        return dict(json.loads(zlib.decompress(packed.cpu().numpy().tobytes())))
    except zlib.error as error:
        raise ValueError(f"the state is corrupt ({error})") from error


class SavedState:
    """Validates the parts that this rank needs, and changes nothing until restore().

    Attributes:
        step: how many steps the run had taken.
        groups: the options of the groups as this rank saved them, if the state has them.
    """

    def __init__(self, parts: Parts, sync: Sync) -> None:
        buckets, replicas, ranks_per_node = sync.buckets, sync.replicas, sync.ranks_per_node
        self._sync, self._buckets = sync, buckets
        saved = sorted({rank_of(key) for key in parts if key != "ranks"}, key=int)
        own = str(dist.get_rank())
        ranks = int(parts["ranks"])
        same = ranks == replicas.size
        if not (same and own in saved):
            if sync.parts.meshes:
                raise ValueError(
                    f"the state has the parts of ranks {saved}, and a model that is split over "
                    "ranks needs each rank's own; start as many ranks as saved it"
                )
            if ranks != len(saved):
                raise ValueError(
                    f"the state has only the parts of ranks {saved} of {ranks}; call "
                    "consolidate_state_dict before state_dict, or give dcp.load scape.LoadPlanner; "
                    "where the others are lost, go on with the weights and a new optimizer"
                )
            own = saved[replicas.rank if same else 0]  # saved by a group of other ranks

        self._notes = _read_notes(parts.get(f"{own}-notes"))
        self._read_local(parts, own, same)
        self._check_notes(ranks_per_node)
        self.groups: list[dict[str, Any]] | None = self._notes.get("groups")
        self._read: list[Validated] = []
        for b, bucket in enumerate(buckets):
            if same:
                self._read.append(bucket.engine.read_own(parts[_bucket_key(own, b)].cpu()))
            else:
                peers = saved[replicas.rank % ranks_per_node :: ranks_per_node]
                states = [parts[_bucket_key(rank, b)].cpu() for rank in peers]
                self._read.append(bucket.engine.read_all(states))
        self.step = self._read[0][0]

    def restore(self) -> OverwriteWarning | None:
        """Collective."""
        for b, (bucket, (step, restore)) in enumerate(zip(self._buckets, self._read)):
            restore()
            engine = bucket.engine
            engine.has_moved = step > 0
            if self._notes:
                notes = self._notes["buckets"][b]
                engine.steps.copy_(torch.tensor(notes["steps"]))
                bucket.withheld = set(notes["withheld"] if engine.weight_residual_kept else ())
            else:
                engine.steps.fill_(step - engine.core.report(engine.stream())["skipped_steps"])
                bucket.withheld = set()
        return self._restore_local()

    def _read_local(self, parts: Parts, own: str, same: bool) -> None:
        self._local: LocalState | None = None
        self._local_is_lost = not same and any(key.endswith("-local") for key in parts)
        if (packed := parts.get(f"{own}-local")) is None:
            return
        saved = LocalState(packed)
        if same:
            saved.expect_fit(self._sync.local)
            self._local = saved
        elif saved.state:
            raise ValueError(
                f"the state has the rank-local parameters of {int(parts['ranks'])} ranks, which "
                "cannot be resharded; start as many ranks as saved it"
            )

    def _restore_local(self) -> OverwriteWarning | None:
        sync = self._sync
        warning = None if self._local is None else self._local.restore(sync.local)
        if self._local_is_lost:
            sync.audit.warn(
                "the state's rank-local tensors are of another number of ranks and are not "
                "restored; the model keeps its values, which may mix those of several ranks if "
                "they come from torch.distributed.checkpoint"
            )
        moments_are_saved = self._local is not None and bool(self._local.state)
        own = {p.name: p for p in sync.local.parameters if not moments_are_saved}
        for p in own.values():
            sync.local.load(p, {})
        for bucket in self._buckets:  # earlier releases synced these parameters
            for i, p in enumerate(bucket.parameters):
                if p.placeholder and p.name in own:
                    step = int(bucket.engine.steps[i])
                    sync.local.load(own[p.name], gather_entry(bucket, i, step, sync.replicas))
                if p.placeholder and "placeholders" not in self._notes:
                    bucket.forget(i)
        sync.audit.check_rank_local([*own.values()])
        return warning

    def _check_notes(self, ranks_per_node: int) -> None:
        per_node = self._notes.get("ranks_per_node", 1)
        if per_node != ranks_per_node:
            raise ValueError(
                f"the state was saved with ranks_per_node={per_node} and this optimizer has "
                f"{ranks_per_node}; use the saved value, or go on with the weights and a new "
                "optimizer"
            )
        advice = "; load it as it was saved, and move the run with adamw_state_dict()"
        saved = self._notes.get("buckets", [{"sharding": {}}])
        sharding = {name: text for notes in saved for name, text in notes["sharding"].items()}
        here = {p.name for bucket in self._buckets for p in bucket.parameters}
        for p in self._sync.local.parameters:
            if p.name in sharding and p.name not in here:
                raise ValueError(f"parameter '{p.name}' was synced and is rank-local now{advice}")
        for p in (p for bucket in self._buckets for p in bucket.parameters):
            if sharding.get(p.name, describe(p.tensor)) != describe(p.tensor):
                raise ValueError(
                    f"parameter '{p.name}' was saved with {sharding[p.name]} and has "
                    f"{describe(p.tensor)}{advice}"
                )
        if len(saved) != len(self._buckets):
            raise ValueError(
                f"the saved parameters had {len(saved)} combinations of dtype and sharding, and "
                f"these have {len(self._buckets)}{advice}"
            )
