# SPDX-License-Identifier: Apache-2.0
"""The calls of 0.4 that save and load a state, whose arguments were `sync` and `bucket`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .._engine.parameter_set import ParameterSet
from .._state import adamw, format, load, names, replica_keys
from .keywords import renamed

bucket_key = renamed(format.record_key, parameter_set="bucket")
export_state = renamed(adamw.export_state, replica="sync")
gather_entry = renamed(adamw.gather_entry, parameter_set="bucket")
master_weights = renamed(adamw.master_weights, replica="sync")
own_parts = renamed(format.own_parts, replica="sync")
set_master_weights = renamed(adamw.set_master_weights, replica="sync")
this_replica = renamed(replica_keys.this_replica, replica="sync")


class AdamWState(adamw.AdamWState):
    __init__ = renamed(adamw.AdamWState.__init__, replica="sync")


class SavedState(load.SavedState):
    __init__ = renamed(load.SavedState.__init__, replica="sync")


class Match(NamedTuple):
    bucket: int
    indices: list[int]


def match_buckets(saved: Sequence[Sequence[str]], buckets: Sequence[ParameterSet]) -> list[Match]:
    return [Match(*match) for match in names.match_sets(saved, buckets)]
