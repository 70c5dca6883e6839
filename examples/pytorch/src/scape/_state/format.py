# SPDX-License-Identifier: Apache-2.0
"""The format of the optimizer's state_dict.

As with torch.optim, "state" has an entry per parameter. Shards do not follow tensors, so the
first parameter's entry holds everything and the others a 0:

    {"scape": {"ranks": number of replicas,
               "<global rank>": the first parameter set's record, in the C++ checkpoint format,
               "<global rank>-1": the second set's, and so on,
               "<a record's key>-checksums": the checksums of the record's blocks; see record.py.
                                             The files of scape.Checkpoints have hashes instead,
               "<global rank>-notes": compressed JSON; see own_parts(),
               "<global rank>-local": its rank-local tensors, if any; see local.py,
               "<global rank>-deferred": frozen matrices' updates, if any; see saved_turns.py,
               "<global rank>-momenta": its momenta of Muon, if any; see momenta.py,
               "<global rank>-failed": one byte, only after a failed step; see failed.py,
               "<global rank>-replica-...": one byte; see replica_keys.py}}

Keys differ between ranks, so that torch.distributed.checkpoint does not deduplicate the entries.
All values are tensors, because it misplaces other types under an integer key. In a state that is
being loaded, any byte tensor may be replaced by a Stored, which reads lazily from a file.
"""

import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from .._comm.collectives import objects_of
from .._comm.communicator import Communicator, explain_errors
from .._step.replica import Replica
from .geometry import layout_of
from .in_flight import delay_notes
from .local import LocalState, expect_packable, pack
from .momenta import MOMENTA, pack_momenta
from .record import Record, checksums_of
from .replica_keys import all_replicas, replicas_in, this_replica
from .reshard import in_rounds
from .saved_turns import DEFERRED, pack_deferred, turn_notes
from .stored import Entry, in_memory

KEY = "scape"
FAILED = "-failed"
Parts = dict[str, Any]
Notes = dict[str, Any]


def rank_of(key: str) -> str:
    return key.partition("-")[0]


def record_key(rank: object, parameter_set: int) -> str:
    return f"{rank}-{parameter_set}" if parameter_set else str(rank)


def record_keys(parts: Parts) -> list[str]:
    return [key for key in parts if re.fullmatch(r"\d+(-\d+)?", key)]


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


def expect_describable(replica: Replica) -> None:
    """Raises RuntimeError if own_parts() would give a state that cannot be loaded."""
    for parameter_set in replica.parameter_sets:
        parameter_set.table.expect_shapes()
    expect_packable(replica.local)
    if not replica.interrupted:
        return
    if not replica.checks_waits:
        raise RuntimeError(
            "scape: the state cannot be saved after this failure, since kernels may have run on "
            "what an aborted collective left; set TORCH_NCCL_BLOCKING_WAIT=1"
        )
    for each in replica.parameter_sets:
        if each.tied is not None:
            raise RuntimeError(
                "scape: the state cannot be saved after a failed step, since the copies of the "
                f"tied '{each.parameters[0].name}' in other stages may be a step apart"
            )


def own_parts(
    replica: Replica,
    groups: Sequence[dict[str, Any]],
    means: list[np.ndarray] | None,
    untrained: Sequence[str],
    of_run: Mapping[str, Any],
) -> Parts:
    """Returns this rank's state entries, as the module's docstring describes, but no checksums.

    The notes (JSON) list a set's tensors in the order of its record. For "starts", see Layout.

    If `means` is given, each record stores this rank's shard of the mean error-feedback residual
    from that list. If the list is empty, the call is collective and fills it.

    `untrained` names the parameters that the groups list, but that the optimizer has not trained.
    `of_run` has further notes: "settings", for which see saved_settings.py, and "training".
    """
    expect_describable(replica)
    local_names = [p.name for p in replica.local.parameters]
    notes = {
        "ranks_per_node": replica.ranks_per_node,
        "groups": [plain_options(group) for group in groups],
        "buckets": [
            {
                "sharding": {p.name: p.describe() for p in parameter_set.parameters},
                "starts": layout_of(parameter_set).starts,
                "steps": parameter_set.engine.steps.tolist(),
                "withheld": sorted(parameter_set.withheld),
                **({"constrained": found} if (found := parameter_set.constrained()) else {}),
                **({"updated": found} if (found := parameter_set.updated()) else {}),
                **turn_notes(parameter_set.turns),
            }
            for parameter_set in replica.parameter_sets
        ],
        **delay_notes(replica),
        **replica.schedule.notes(),
        **of_run,
        **({"repeats": replica.repeats} if replica.repeats else {}),
        **({"untrained": untrained} if untrained else {}),
        **({"rank_local": local_names} if local_names else {}),
    }
    own_key = this_replica(replica)
    rank = own_key.rank
    parts: Parts = {"ranks": torch.tensor(replica.replicas.size, device="cpu")}
    for b, record in enumerate(_own_records(replica, means)):
        parts[record_key(rank, b)] = record
    # Like the mean residual, the momenta of one node do not grow with the replicas.
    if replica.muon.momenta and (means is None or replica.replicas.rank < replica.ranks_per_node):
        parts[f"{rank}{MOMENTA}"], described = pack_momenta(replica.muon.momenta)
        notes.update(described)
    packed = bytearray(zlib.compress(json.dumps(notes).encode()))
    parts[f"{rank}-notes"] = torch.frombuffer(packed, dtype=torch.uint8).clone()
    for key in [own_key.key, *([f"{rank}{FAILED}"] if replica.interrupted else [])]:
        parts[key] = torch.zeros(1, dtype=torch.uint8, device="cpu")
    if (own := pack(replica.local)) is not None:
        parts[f"{rank}-local"] = own
    # A state with the mean residual has no room for tensors that every rank would store whole.
    if means is None and (deferred := pack_deferred(replica.parameter_sets)) is not None:
        parts[f"{rank}{DEFERRED}"] = deferred
    return parts


def pad_records(parts: Parts) -> None:
    """Pads each record with zeros, which readers ignore, so that its length does not depend on
    whether a delayed step is pending.
    """
    # After a failure no step is pending, and the trainer's next collective will raise anyway.
    if has_failed(parts):
        return
    for key in record_keys(parts):
        if room := Record(parts[key]).core.room_for_flight():
            parts[key] = torch.cat([parts[key], parts[key].new_zeros(room)])
            add_checksums(parts, [key])


def add_checksums(parts: Parts, keys: Iterable[str]) -> None:
    for key in keys:
        parts[f"{key}-checksums"] = torch.from_numpy(
            checksums_of(parts[key].numpy()).view(np.uint8)
        )


def _own_records(replica: Replica, means: list[np.ndarray] | None) -> list[torch.Tensor]:
    sets = replica.parameter_sets
    saved = [each.engine.core.save(each.engine.stream()) for each in sets]
    if means is None or sets[0].comm.size == 1 or replica.interrupted:
        return saved
    # Saving has finished every engine's mask all-gather, so the collectives below cannot overlap
    # one.
    records = [Record(each).core for each in saved]
    if not means:
        means += [record.mean_shard(*in_rounds(each.comm)) for record, each in zip(records, sets)]
    return [torch.from_numpy(record.with_mean(mean)) for record, mean in zip(records, means)]


def gather_parts(own: Parts, comm: Communicator, to: int) -> Parts | None:
    """Collective. Returns the parts of all ranks on rank `to`."""
    keys = [key for key in own if key != "ranks"]
    every = objects_of(comm.group, keys)
    with explain_errors():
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
    """Finds scape's entries in the "state" of a state_dict."""
    entries = (entry.get(KEY) for entry in state.values() if isinstance(entry, dict))
    return next((parts for parts in entries if isinstance(parts, dict) and "ranks" in parts), None)


def has_failed(keys: Iterable[str]) -> bool:
    """Whether one of the parts with these keys was saved after a failed step."""
    return any(key.endswith(FAILED) for key in keys)


def merged(state_dicts: Sequence[Any], replica: Replica) -> dict[str, Any]:
    """Merges several ranks' state_dicts into one. The param_groups come from the first that belongs
    to this rank's model partition.
    """
    every: Parts = {}
    groups, part = [], this_replica(replica).part
    for i, state_dict in enumerate(state_dicts):
        state = state_dict.get("state") if isinstance(state_dict, dict) else None
        parts = find_parts(state) if isinstance(state, dict) else None
        if parts is None or "param_groups" not in state_dict:
            raise ValueError(f"entry {i} of the list is not a state of scape's optimizers")
        if every and int(every["ranks"]) != int(parts["ranks"]):
            raise ValueError(
                f"entry {i} of the list is of {int(parts['ranks'])} ranks, and those before it are "
                f"of {int(every['ranks'])}"
            )
        if twice := sorted({rank_of(key) for key in parts.keys() & every.keys() - {"ranks"}}):
            raise ValueError(f"the list has the part of rank {twice[0]} twice")
        every.update(parts)
        if any(saved.part == part for saved in replicas_in(parts)):
            groups.append(state_dict["param_groups"])
    if not every:
        raise ValueError("the list of states is empty")
    first = groups[0] if groups else state_dicts[0]["param_groups"]
    return {"state": {0: {KEY: every}}, "param_groups": first}


def own_entries(state_dicts: Sequence[Any], replica: Replica) -> tuple[Parts, str] | None:
    """Returns the entries of all `state_dicts`, and the key of a saved rank that describes this
    rank's model partition. Returns None if they have no state of scape's.
    """
    own = this_replica(replica)
    try:
        parts = {k: v for each in state_dicts for k, v in (find_parts(each["state"]) or {}).items()}
        ranks = [*all_replicas(parts, own.part), own.rank, *map(rank_of, parts)]
    except (AttributeError, KeyError, TypeError, ValueError):
        return None
    described = [rank for rank in ranks if f"{rank}-notes" in parts]
    found = described or [rank for rank in ranks if rank in parts and rank != "ranks"]
    return (parts, found[0]) if found else None


def parameters_in(state_dicts: Sequence[Any], replica: Replica) -> tuple[set[str], set[str]]:
    """Returns the names of the parameters that this rank's model partition was training when the
    state was saved, and of those that it only listed. Both are empty for an invalid state.
    """
    parts, rank = own_entries(state_dicts, replica) or ({}, "")
    try:
        notes = read_notes(parts[f"{rank}-notes"])
        synced = {name for each in notes["buckets"] for name in each["sharding"]}
        return synced.union(notes.get("rank_local", ())), set(notes.get("untrained", ()))
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError):
        return set(), set()


def restore_rank_local(model: torch.nn.Module, state_dict: dict[str, Any]) -> bool:
    """Restores this rank's rank-local tensors in `model` from an optimizer's state_dict, without an
    optimizer. Returns False if the state lacks them or was saved with another world size.
    """
    parts = find_parts(state_dict.get("state", {})) or {}
    packed = parts.get(f"{dist.get_rank()}-local")
    if packed is None or int(parts["ranks"]) != dist.get_world_size():
        return False
    LocalState(in_memory(packed)).restore_model(model)
    return True


def read_notes(packed: Entry | None) -> Notes:
    if packed is None:
        return {}
    try:
        return dict(json.loads(zlib.decompress(in_memory(packed).numpy().tobytes())))
    except zlib.error as error:
        raise ValueError(f"the state is corrupt ({error})") from error
