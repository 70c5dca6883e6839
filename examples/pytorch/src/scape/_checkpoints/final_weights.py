# SPDX-License-Identifier: Apache-2.0
"""Computes a checkpoint's weights with the pending update, in one process.

Applying that update is the engine's job. So each saved parameter set is loaded into the optimizer
of a single node, which delivers it. That node has the saved number of ranks, as threads, since each
rank of a node damps its own part of a matrix. It takes no step, so it reads neither moments nor
residuals.
"""

import json
import threading
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .._comm import standalone
from .._comm.lifeline import PeerError
from .._comm.pages import host_copies
from .._comm.transport import HOST
from .._model.matrices import Layer, SavedLayer
from .._model.parallel import describe
from .._state.format import KEY, Parts, read_notes, record_key
from .._state.packing import to_entry
from .._state.record import Record, verified
from .._state.replica_keys import all_replicas, replicas_in
from .._state.saved_turns import DEFERRED, unpack_deferred
from .._state.stored import Stored
from .._torch.internals import plain_name
from ..optimizer import SparseAdamS, SparseAdamW
from .folder import CheckpointError
from .saved import SavedCheckpoint
from .shards import Shard, assembled

_OPTIMIZERS = {"adamw": SparseAdamW, "adams": SparseAdamS}
TIMEOUT = timedelta(hours=1)


def final_weights(saved: SavedCheckpoint, name: str) -> dict[str, torch.Tensor]:
    """Returns the state_dict of the module `name`, with whole tensors. Its rank-local tensors are
    those of the first replica, and tied ones are one object."""
    deliver(
        saved, {each for rank in saved.ranks for each in saved.header(rank)["optimizers"]}, [name]
    )
    places = {rank: saved.header(rank)["place"] for rank in saved.ranks}
    first = {partition: number for partition, number, _ in sorted(places.values(), reverse=True)}
    copies: dict[str, list[Any]] = defaultdict(list)
    boxes, ties = defaultdict(list), {}
    for rank, (partition, number, _) in sorted(places.items(), key=lambda pair: pair[1][1]):
        ties.update(saved.header(rank)["ties"].get(name, {}))
        for key, value in saved.mapped(rank, name).items():
            delivered = saved.delivered[rank].get(f"{name}.{key}")
            if isinstance(value, Shard):
                copies[key].append(value if delivered is None else replace(value, values=delivered))
                if number == first[partition]:
                    boxes[key, str(value.offsets)].append(copies[key][-1].values)
            elif isinstance(value, torch.Tensor) and number == first[partition]:
                copies[key].append(value if delivered is None else delivered)
    for (key, _), every in boxes.items():  # Pipeline stages that look alike share their boxes.
        _expect_equal(key, every)
    weights: dict[str, torch.Tensor] = {}
    for key, every in copies.items():
        weights[key] = weights[ties[key]] if ties.get(key) in weights else _whole(key, every)
    return {plain_name(key): each for key, each in weights.items()}


def trained_keys(saved: SavedCheckpoint, name: str) -> set[str]:
    optimizers = (each for r in saved.ranks for each in saved.header(r)["optimizers"].values())
    parameters = (p for optimizer in optimizers for each in optimizer["sets"] for p in each)
    return {plain_name(key) for *_, keys in parameters for module, key in keys if module == name}


def _whole(key: str, copies: list[Any]) -> torch.Tensor:
    first = copies[0]
    if isinstance(first, Shard):
        return assembled(key, first.values.new_empty(first.shape), copies)
    _expect_equal(key, copies)
    return first.detach().contiguous()


def _expect_equal(key: str, copies: list[torch.Tensor]) -> None:
    held = [each for each in copies if each.numel()]
    if not all(torch.equal(held[0], other) for other in held[1:]):
        raise CheckpointError(
            f"scape: the ranks of a replica have different plain tensors named '{key}', and only "
            "the script knows how to join them; load the checkpoint there, and call deliver()"
        )


def deliver(saved: SavedCheckpoint, optimizers: Iterable[str], modules: Collection[str]) -> None:
    """Fills `saved.delivered` with the entries of `modules` that these optimizers train. If ranks
    are lost, so is their part of the update, and the weights stay as they were saved."""
    for optimizer in () if saved.present else sorted(optimizers):
        ranks = [rank for rank in saved.ranks if optimizer in saved.header(rank)["optimizers"]]
        parts = saved.optimizer_parts(ranks, optimizer)
        keys = {rank: replicas_in(saved.optimizer_parts([rank], optimizer))[0] for rank in ranks}
        for rank, replica in (pair for pair in keys.items() if pair[1].number == 0):
            if not (replicas := all_replicas(parts, replica.part)):
                raise CheckpointError("scape: pipeline stages that look alike need pipeline_group")
            header = saved.header(rank)["optimizers"][optimizer]
            for b, described in enumerate(header["sets"]):
                paths = [
                    [f"{m}.{key}" for m, key in each if m in modules] for *_, each in described
                ]
                if not any(paths):
                    continue
                weights = host_copies([_weight(saved, rank, n, each) for n, *_, each in described])
                _deliver(header, b, weights, _parts_of_set(parts, replicas, b, weights))
                found = {path: weight for each, weight in zip(paths, weights) for path in each}
                for other in (r for r in ranks if keys[r].part == replica.part):
                    saved.delivered[other].update(found)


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
        for key in notes.keys() & {"buckets", "in_flight", "cancelled", "edited"}:
            notes[key] = notes[key][b : b + 1]
        for key in "untrained", "rank_local":
            notes.pop(key, None)
        sharding = notes["buckets"][0]["sharding"]
        sharding.update(zip([*sharding], map(describe, weights)))
        packed = bytearray(zlib.compress(json.dumps(notes).encode()))
        found[f"{number}-notes"] = torch.frombuffer(packed, dtype=torch.uint8)
        found[str(number)] = _read_by_range(parts[record_key(rank, b)])
        if deferred := unpack_deferred(parts.get(f"{rank}{DEFERRED}")):
            found[f"{number}{DEFERRED}"] = to_entry([deferred[b]])
    return found


def _read_by_range(record: torch.Tensor) -> Stored:
    """A load then copies only the ranges that it reads."""
    data = memoryview(record.numpy())
    return verified(Stored(lambda begin, end: bytes(data[begin:end]), len(data)))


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
        ranks = standalone.connect(store, rank, size, HOST, TIMEOUT, address="127.0.0.1")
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
