# SPDX-License-Identifier: Apache-2.0
"""Loads a checkpoint into the state of every rank, or into that of none."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from .._comm.communicator import digest
from .._comm.notices import announce, log
from .._comm.side_channel import SideChannel
from .._frameworks import deliver_after_load
from .._watch.audit import listed
from . import migrations
from .final_weights import deliver
from .recovery import Recovery, expect_none, gathered, together
from .restoration import Restoration
from .shards import shard_of
from .sites import Sites
from .snapshot import generator_ids
from .state import State, leaves_of


def _present_values(state: State) -> dict[str, Any]:
    own = {name for name, each in state.optimizers.items() if state.entries[name] is each}
    return {name: state.value_of(name) for name in state.entries if name not in own}


def load_checkpoint(sites: Sites, state: State, recovery: Recovery) -> int:
    """Collective. Returns the step."""
    key = recovery.key
    assert key is not None
    channel, saved, rank = sites.channel, recovery.opened(), sites.channel.rank
    present = together(channel, partial(_present_values, state))
    leaves = (pair for name, value in present.items() for pair in leaves_of(value, name))
    live = {path: each for path, each in leaves if torch.is_tensor(each)}
    place, header = state.place(rank, channel.size), recovery.header(rank)

    def needs_only_own_files() -> bool:
        if header is None or recovery.present or header["ranks"] != channel.size:
            return False
        boxes = {path: shard_of(each).box for path, each in live.items() if header["shards"]}
        fit = (
            box == boxes[path] if path in boxes else box in boxes.values()
            for path, *box in header["shards"]
        )
        has_optimizers = state.optimizers.keys() >= {*header["optimizers"]}
        return header["place"] == place and has_optimizers and all(fit)

    reports = gathered(channel, lambda: (needs_only_own_files(), place[0], generator_ids(state)))
    is_same = all(each for each, *_ in reports)
    recovery.fetch(header["files"] if header and is_same else range(key[3]))

    def plan() -> tuple[Restoration, dict[str, Any], list[str]]:
        alike, is_own = ([rank], True) if is_same else saved.counterparts(place, rank, channel.size)
        first, seeds = saved.header(alike[0]), {}
        if rank == 0 and first["ranks"] != channel.size:
            announce(f"resharding the checkpoint of {first['ranks']} ranks for {channel.size}")
        ranks, notes = alike, _added(state, first["state"])
        if not is_same:
            others = sorted(
                saved.ranks, key=lambda r: saved.header(r)["place"][1] != first["place"][1]
            )
            ranks = [*dict.fromkeys([alike[0], *others])]
            absent = {name for r in ranks for name in saved.header(r)["optimizers"]}
            deliver(saved, absent - state.entries.keys(), state.entries)
        values = saved.values(state, live, ranks)
        if not is_own:
            # A generator is shared if it was equal on the saved ranks, or with one such rank, now.
            ids = [saved.header(r)["generators"] for r in alike if saved.header(r)["generators"]]
            ids = ids if len(ids) > 1 else [each for _, part, each in reports if part == place[0]]
            for path, fresh in reports[rank][2].items():
                if len({each.get(path) for each in ids}) > 1:
                    seeds[path] = int.from_bytes(digest((fresh, place[1], key[1])), "little") >> 1
            notes += _repeated(state, first["modules"], seeds, alike[0])
        return Restoration(state, present, values, first["modules"], seeds), values, notes

    restoration, values, notes = together(channel, plan)
    _restore(channel, state, restoration, values)
    if notes:
        log.warning("scape, rank %d: %s", rank, "; ".join(notes))
    return key[1]


def load_of_guide(sites: Sites, state: State, last: int | None) -> int:
    """Collective. Loads what the guide of 0.8.0 wrote, and returns its step, or 0 if nothing."""
    channel, folder = sites.channel, sites.folder.path
    every = gathered(channel, lambda: migrations.newest_of_guide(folder, last))
    if (newest := max(filter(None, every), default=None)) is None:
        return 0
    lacking = f"its folder lacks '{newest[1]}' of step {newest[0]}; copy it from another site"
    expect_none(lacking if each != newest else None for each in every)

    def plan() -> tuple[Restoration, dict[str, Any]]:
        values = migrations.values_of_guide(folder, newest[1], state)
        if added := [name for name in state.entries if name not in values]:
            raise ValueError(f"the checkpoint has no {listed(added)}, only {listed([*values])}")
        return Restoration(state, _present_values(state), values, (), {}), values

    _restore(channel, state, *together(channel, plan))
    return newest[0]


def _added(state: State, saved: Collection[str]) -> list[str]:
    """Lets new entries keep their values, unless one may be a renamed or a trained one."""
    if not (added := [name for name in state.entries if name not in saved]):
        return []
    trained = {p.tensor for name in state.optimizers for p in state.trained(name)}
    needed = [n for n, module in state.modules.items() if trained.intersection(module.parameters())]
    if {*added} & {*needed, *state.optimizers} or not state.entries.keys() >= {*saved}:
        raise ValueError(f"the checkpoint has no {listed(added)}, only {listed([*saved])}")
    return [f"the checkpoint has no {listed(added)}, so that is not restored"]


def _repeated(state: State, modules: Sequence[str], seeds: Collection[str], rank: int) -> list[str]:
    """Tells what an added rank has taken from another, since that may be a position in the data."""
    if seeds:
        announce(f"this rank is new, and has new seeds in {listed([*seeds])}")
    schedule, known = torch.optim.lr_scheduler.LRScheduler, {*modules, *state.optimizers, *seeds}
    names = [
        n for n, each in state.entries.items() if not (n in known or isinstance(each, schedule))
    ]
    text = f"this rank is new, and has saved rank {rank}'s {listed(names)}" if names else ""
    return [f"{text}; make sure that it does not repeat that rank's data"] if names else []


def _restore(
    channel: SideChannel, state: State, restoration: Restoration, values: Mapping[str, Any]
) -> None:
    """Collective. Each optimizer validates its state and then calls the next one's load. So nothing
    changes before all is valid, and the optimizers follow the model, whose rank-local tensors they
    hold."""

    def load(names: list[str]) -> None:
        if not names:
            try:
                together(channel, restoration.try_loads)
            except BaseException:
                restoration.undo()
                raise
            together(channel, restoration.finish)
            return
        checkpointer = state.optimizers[names[0]]._checkpointer
        checkpointer.when_valid = partial(load, names[1:])
        try:
            state.entries[names[0]].load_state_dict(values[names[0]])
        finally:
            checkpointer.when_valid = None

    load([*reversed(state.optimizers)])
    for optimizer in state.optimizers.values():
        if optimizer._training.leader is None:
            deliver_after_load(optimizer)
