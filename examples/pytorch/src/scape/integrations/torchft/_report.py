# SPDX-License-Identifier: Apache-2.0
"""What a replica tells the others, and its JSON. Each round of the Lighthouse sends every report to
every replica, so a report is short, and lists no other replicas."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any

FORMAT = "scape 2"  # the key of a report in a participant's data
HOST = r"[\w.:%-]{1,253}"


def digest(value: object) -> str:
    return base64.b64encode(hashlib.blake2b(repr(value).encode(), digest_size=6).digest()).decode()


@dataclass
class Report:
    """One replica's state. Only one that waits for a new group sends `store` and what follows.

    Attributes:
        name: ends with "@" and its address.
        kind: the digest of `facts`.
        count: of its reports, which makes each round's list unique.
        groups: the keys of its open groups.
        place: its rank in the last group that it has joined, or None for a newcomer.
        loops: the step and the total of its first call of steps(), and of the latest other one.
        finished: whether all of its group have taken their last step.
        saves: whether it has left with all of its group.
        room: the most replicas that its limit on open files allows, or 0 for plenty.
        facts: what must be equal in all replicas, by its name in a message. Sent if kinds differ.
        store: the port of a new store, and `ports` those of its beacon.
        seen: the quorum id of its last round. The Lighthouse counts changes of members with it.
        current: whether it knows that no group has formed without it.
        probed: the stores_key() of those that it has tried to reach. The next three are about them.
        complete: whether they include all of its last group.
        again: whether they are just those of the last plan that it has followed.
        unreachable: a bit for each.
        unsure: whether it has missed changes so recently that others may still train without it.
        doublings: of the timeout, that it asks for.
        timed_out: whether its last failure came after a whole timeout.
        aside: whether it stays out of new groups for a while.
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
    complete: bool = False
    again: bool = False
    unreachable: int = 0
    leaving: bool = False
    unsure: bool = False
    doublings: int = 0
    timed_out: bool = False
    aside: bool = False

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
        """Returns the values after the name, without the defaults at their end."""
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
    """Returns None for anything but a name and what encode() gives."""
    if not (isinstance(name, str) and re.fullmatch(rf"[\w-]+@{HOST}", name)):
        return None
    if not (isinstance(values, list) and 0 < len(values) <= len(_NAMES)):
        return None
    if not all(check(value) for check, value in zip(_FIELD_CHECKS, values)):
        return None
    report = Report(name, *values)
    has_ports = len(report.ports) == 2 and max(report.store, *report.ports) < 1 << 16
    return report if has_ports or not report.store else None
