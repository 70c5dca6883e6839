# SPDX-License-Identifier: Apache-2.0
"""The status report that each replica sends to the others, and its JSON encoding.

In each round the Lighthouse sends every report to every replica. Traffic thus grows quadratically,
so a report is kept short and never lists other replicas' names.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any

FORMAT = "scape 3"  # The key under which a report is stored in a quorum participant's `data`.
HOST = r"[\w.:%-]{1,253}"


def digest(value: object) -> str:
    return base64.b64encode(hashlib.blake2b(repr(value).encode(), digest_size=6).digest()).decode()


@dataclass
class Report:
    """One replica's status, as it is sent to all replicas through the Lighthouse.

    Fields are encoded by position, so their order is part of the format. The fields from `store` on
    are sent only while the replica is waiting for a new group.

    Attributes:
        name: the replica's unique name, which ends with "@" and its address.
        kind: a hash of the settings that must be equal on all replicas.
        count: the report's sequence number, which makes each round's list of reports unique.
        groups: the keys of the replica's open groups.
        place: the replica's index in the last group that it joined, or None for a newcomer.
        loops: [first step, total] for its first call of steps(), and for the latest later call.
        finished: whether all members of its group have taken their last step.
        saves: whether its whole group has left together, and stays open only to save a checkpoint.
        room: the most replicas that its limit on open files allows, or 0 if that is no concern.
        facts: the settings behind `kind`, by name. They are sent only to explain a mismatch.
        store: the port of the TCPStore that it offers for the new group, or 0 if it is not waiting.
        ports: the two ports of its beacon.
        seen: the quorum id of its last round. The id rises whenever the quorum's members change.
        current: whether it knows that no group has formed without it.
        probed: the stores_key() of the replicas to which it has tried to connect.
        found_last_group: whether the probed replicas include all members of its last group.
        same_members: whether the probed replicas are exactly those of the last plan it accepted.
        unreachable: a bit mask of the probed replicas to which it could not connect.
        may_be_outdated: whether it was out of touch so recently that others may still be training
            without it.
        doublings: how many times it wants the timeout doubled for the new group.
        timed_out: whether its last failure came only after a whole timeout had passed.
        backs_off: whether it stays out of new groups for a while, after a failed connection probe.
    """

    name: str
    kind: str = ""
    count: int = 0
    groups: list[str] = field(default_factory=list)
    place: int | None = None
    loops: list[list[int]] = field(default_factory=list)
    finished: bool = False
    saves: bool = False
    room: int = 0
    facts: dict[str, str] = field(default_factory=dict)
    store: int = 0
    ports: list[int] = field(default_factory=list)
    step: int = 0
    seen: int = 0
    current: bool = False
    probed: str = ""
    found_last_group: bool = False
    same_members: bool = False
    unreachable: int = 0
    leaving: bool = False
    may_be_outdated: bool = False
    doublings: int = 0
    timed_out: bool = False
    backs_off: bool = False

    @property
    def host(self) -> str:
        return self.name.rpartition("@")[2]

    @property
    def beacon(self) -> str:
        return ",".join(map(str, [self.host, *self.ports]))

    @property
    def has_joined(self) -> bool:
        return self.place is not None

    def encode(self) -> list[Any]:
        """Returns the values of all fields but `name` as a list, omitting trailing defaults."""
        names = _NAMES[: None if self.store else _NAMES.index("store")]
        while names and getattr(self, names[-1]) == getattr(_DEFAULT, names[-1]):
            names.pop()
        values = (getattr(self, name) for name in names)
        return [int(value) if isinstance(value, bool) else value for value in values]


def _is_count(value: object) -> bool:
    return type(value) is int and value >= 0


def _is_text(value: object) -> bool:
    return isinstance(value, str)


def _list_of(check: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, list) and all(map(check, value))


_CHECKS: dict[str, Callable[[Any], bool]] = {
    "str": _is_text,
    "int": _is_count,
    "bool": lambda value: _is_count(value) and value < 2,
    "int | None": lambda value: value is None or _is_count(value),
    "list[str]": _list_of(_is_text),
    "list[int]": _list_of(_is_count),
    "list[list[int]]": _list_of(lambda pair: _list_of(_is_count)(pair) and len(pair) == 2),
    "dict[str, str]": lambda value: isinstance(value, dict) and all(map(_is_text, value.values())),
}
_DEFAULT = Report("")
_NAMES = [each.name for each in fields(Report)[1:]]
_FIELD_CHECKS = [_CHECKS[str(each.type)] for each in fields(Report)[1:]]


def decode(name: object, values: object) -> Report | None:
    """Rebuilds a Report from a replica's name and the output of encode(). Returns None if either is
    malformed."""
    if not (isinstance(name, str) and re.fullmatch(rf"[\w-]+@{HOST}", name)):
        return None
    if not (isinstance(values, list) and 0 < len(values) <= len(_NAMES)):
        return None
    if not all(check(value) for check, value in zip(_FIELD_CHECKS, values)):
        return None
    report = Report(name, *values)
    has_ports = len(report.ports) == 2 and max(report.store, *report.ports) < 1 << 16
    return report if has_ports or not report.store else None
