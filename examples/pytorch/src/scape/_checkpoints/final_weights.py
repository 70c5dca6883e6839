# SPDX-License-Identifier: Apache-2.0
"""Computes a checkpoint's weights with the pending update, in one process.

Applying that update is the engine's job. So each saved parameter set is loaded into the optimizer
of a single node, which delivers it. That node has the saved number of ranks, as threads, since each
rank of a node damps its own part of a matrix. It takes no step, so it reads neither moments nor
residuals.
"""

from __future__ import annotations

import json
import threading
import zlib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from .. import _core
from .._comm import standalone
from .._comm.lifeline import PeerError
from .._comm.notices import log
from .._comm.pages import host_copies
from .._comm.transport import HOST
from .._model.matrices import Layer, SavedLayer
from .._model.parallel import describe
from .._state.format import KEY, Parts, read_notes, record_key
from .._state.packing import to_entry
from .._state.record import Record
from .._state.replica_keys import all_replicas, replicas_in
from .._state.saved_turns import DEFERRED, unpack_deferred
from .._state.stored import Stored
from .._torch.internals import plain_name
from ..optimizer import SparseAdamS, SparseAdamW
from .folder import CheckpointError, Folder, Key, first_missing
from .saved import SavedCheckpoint
from .shards import Shard, fill

_OPTIMIZERS = {"adamw": SparseAdamW, "adams": SparseAdamS}
_TIMEOUT = timedelta(hours=1)


def newest_intact(folder: Folder, step: int | None) -> Key:
    """Returns the newest checkpoint, or that of `step`, that the folder holds whole."""
    listing, reasons = folder.listing(), []
    complete = _core.checkpoints_to_try({0: listing})
    for key in sorted(listing, reverse=True):
        if step not in (None, key[1]):
            continue
        if key not in complete:
            reasons.append(f"{first_missing([listing], key)} is missing")
        elif fault := _first_fault(folder, key):
            reasons.append(fault)
        else:
            if reasons:
                log.warning("scape: exporting step %d, because %s", key[1], "; ".join(reasons))
            return key
    if not listing:
        raise CheckpointError(f"scape: {folder.path} has no files of scape.Checkpoints")
    which = "no checkpoint" if step is None else f"no checkpoint of step {step}"
    raise CheckpointError("; ".join([f"scape: {folder.path} has {which} that is whole", *reasons]))


def _first_fault(folder: Folder, key: Key) -> str | None:
    with ThreadPoolExecutor() as threads:
        return next(filter(None, threads.map(partial(folder.fault_of, key), range(key[3]))), None)


def final_weights(saved: SavedCheckpoint, name: str | None) -> dict[str, torch.Tensor]:
    """Returns the state_dict of the module `name`, or of the first one, with whole tensors. Its
    rank-local tensors are those of the first replica."""
    ranks, modules = range(saved.header(0)["ranks"]), saved.header(0)["modules"]
    if (name := name or next(iter(modules), "")) not in modules:
        raise CheckpointError(f"scape: the checkpoint has no module {name!r}, only {modules}")
    standalone.ensure_default_group(HOST, _TIMEOUT)
    copies: dict[str, list[Any]] = defaultdict(list)
    for optimizer in {name: 0 for rank in ranks for name in saved.header(rank)["optimizers"]}:
        for key, value in _delivered(saved, optimizer, name):
            copies[key].append(value)
    trained = {*copies}
    for rank in (rank for rank in ranks if saved.header(rank)["place"][1] == 0):
        for key, value in saved.mapped(rank, name).items():
            if key not in trained and isinstance(value, (torch.Tensor, Shard)):
                copies[key].append(value)
    weights, taken = {}, set[int]()
    for key in [*copies]:
        whole = _whole(key, copies.pop(key))
        # The delivered weights are copies already, but the entries of tied ones share that copy.
        is_own = key in trained and whole.is_contiguous() and whole.data_ptr() not in taken
        whole = whole if is_own else whole.clone(memory_format=torch.contiguous_format)
        taken.add(whole.data_ptr())
        weights[plain_name(key)] = whole
    return weights


def _whole(key: str, copies: list[Any]) -> torch.Tensor:
    first = copies[0]
    if isinstance(first, Shard):
        whole = first.values.new_empty(first.shape)
        # Pipeline stages that look alike would have several shards at one offset.
        for shard in copies:
            _expect_equal(key, [s.values for s in copies if s.offsets == shard.offsets])
        fill({key: whole}, {key: copies})
        return whole
    _expect_equal(key, copies)
    return first


def _expect_equal(key: str, copies: list[torch.Tensor]) -> None:
    held = [each for each in copies if each.numel()]
    if not all(torch.equal(held[0], other) for other in held[1:]):
        raise CheckpointError(
            f"scape: the ranks of a replica have different plain tensors named '{key}', and only "
            "the script knows how to join them; load the checkpoint there, and call deliver()"
        )


def _delivered(saved: SavedCheckpoint, optimizer: str, module: str) -> Iterator[tuple[str, Any]]:
    """Yields the entries of `module` that an optimizer trains, from each model partition."""
    every = range(saved.header(0)["ranks"])
    ranks = [rank for rank in every if optimizer in saved.header(rank)["optimizers"]]
    parts = saved.optimizer_parts(ranks, optimizer)
    for rank in ranks:
        (replica,) = replicas_in(saved.optimizer_parts([rank], optimizer))
        if replica.number != 0:
            continue
        if not (replicas := all_replicas(parts, replica.part)):
            raise CheckpointError("scape: pipeline stages that look alike need pipeline_group")
        header, values = saved.header(rank)["optimizers"][optimizer], saved.mapped(rank, module)
        for b, described in enumerate(header["sets"]):
            names = [[key for owner, key in keys if owner == module] for *_, keys in described]
            if not any(names):
                continue
            weights = host_copies(
                [_weight(saved, rank, name, keys) for name, *_, keys in described]
            )
            _deliver(header, b, weights, _parts_of_set(parts, replicas, b, weights))
            for keys, weight in zip(names, weights):
                for key in keys:
                    old, new = values[key], weight
                    yield key, old._replace(values=new) if isinstance(old, Shard) else new


def _weight(saved: SavedCheckpoint, rank: int, name: str, keys: list[list[str]]) -> torch.Tensor:
    if not keys:
        raise CheckpointError(f"scape: no module's state_dict has the trained '{name}' as it is")
    value = saved.mapped(rank, keys[0][0])[keys[0][1]]
    return value.values if isinstance(value, Shard) else value


def _parts_of_set(parts: Parts, replicas: list[str], b: int, weights: list[torch.Tensor]) -> Parts:
    """Returns the state that an unsplit model of only the parameter set `b` would have saved."""
    found: Parts = {"ranks": torch.tensor(len(replicas))}
    for number, rank in enumerate(replicas):
        notes = read_notes(parts[f"{rank}-notes"])
        for key in notes.keys() & {"buckets", "in_flight", "cancelled"}:
            notes[key] = notes[key][b : b + 1]
        for key in "untrained", "rank_local":
            notes.pop(key, None)
        sharding = notes["buckets"][0]["sharding"]
        sharding.update(zip([*sharding], map(describe, weights)))
        packed = bytearray(zlib.compress(json.dumps(notes).encode()))
        found[f"{number}-notes"] = torch.frombuffer(packed, dtype=torch.uint8)
        found[str(number)] = _read_by_range(parts[record_key(rank, b)])
        found[f"{number}-checksums"] = parts[f"{record_key(rank, b)}-checksums"]
        if deferred := unpack_deferred(parts.get(f"{rank}{DEFERRED}")):
            found[f"{number}{DEFERRED}"] = to_entry([deferred[b]])
    return found


def _read_by_range(record: torch.Tensor) -> Stored:
    """Only the ranges that are read are then verified again, and stay in memory."""
    data = memoryview(record.numpy())
    return Stored(lambda begin, end: bytes(data[begin:end]), len(data))


def _deliver(header: dict[str, Any], b: int, weights: list[torch.Tensor], parts: Parts) -> None:
    notes, store = read_notes(parts["0-notes"]), dist.HashStore()
    size = notes["ranks_per_node"]
    options = {k: v for k, v in notes["settings"].items() if k not in ("recipe", "delay_start")}
    options.update(delay=0, lag=Record(parts["0"]).header["lag"], ranks_per_node=size)
    options["buckets"] = header["buckets"][b] or None
    # No rank may close its connections before all have finished, which no collective can ensure.
    finished = threading.Barrier(size)

    def run(rank: int) -> None:
        groups = [{**saved, "params": [], "param_names": []} for saved in notes["groups"]]
        model = torch.nn.ModuleList()
        for (name, group, layer, _), weight in zip(header["sets"][b], weights):
            # The ranks share the weights' memory, in which each changes only its own part.
            model.append(SavedLayer(torch.nn.Parameter(weight.data), Layer[layer]))
            groups[group]["params"].append(model[-1].weight)
            groups[group]["param_names"].append(name)
        ranks = standalone.connect(store, rank, size, HOST, _TIMEOUT, address="127.0.0.1")
        try:
            used = [group for group in groups if group["params"]]
            optimizer = _OPTIMIZERS[header["rule"]](
                used, model=model, process_group=ranks, **options
            )
            for each in optimizer._replica.parameter_sets:
                each.engine.core.read_only_flight()
            packed = torch.optim.Optimizer.state_dict(optimizer)["param_groups"]
            optimizer.load_state_dict({"state": {0: {KEY: parts}}, "param_groups": packed})
            optimizer.deliver()
            with suppress(threading.BrokenBarrierError):  # Another rank then has the error.
                finished.wait()
        except BaseException:
            finished.abort()
            raise
        finally:
            standalone.close(ranks)

    if "in_flight" in notes:
        with ThreadPoolExecutor(size) as threads:
            failures = [each.exception() for each in [threads.submit(run, r) for r in range(size)]]
        for error in sorted(filter(None, failures), key=lambda e: isinstance(e, PeerError)):
            raise error
