# SPDX-License-Identifier: Apache-2.0
"""Finds and limits the checkpoints of Trainer and Accelerate, which are numbered folders."""

import re
from collections.abc import Collection, Iterable
from pathlib import Path

from ..._framework_checkpoints import FrameworkCheckpoints, Layout, Opened
from ..._frameworks import announce

SUBFOLDER = "scape"


def number_of(name: str) -> int:
    return int(re.split(r"\D", name)[-1])


def find(
    checkpoints: FrameworkCheckpoints,
    layout: Layout,
    wanted: str | bool,
    last_file: str,
    may_go_back: bool,
) -> Opened | Path | None:
    """Collective. Agrees on the checkpoint to load, since each site may list other folders.

    Args:
        wanted: a folder's name, True for the newest, or False for none unless a rank wants one.
        last_file: the file that the framework writes last.
        may_go_back: whether the name of the last folder, if that is incomplete, means the newest.

    Returns:
        A path if the framework has saved that checkpoint alone, or None if there is none.
    """

    def is_plain(name: str) -> bool:
        return (layout.parent / name / last_file).exists() and not layout.folder_of(name).exists()

    present = sorted(layout.names(), key=number_of)
    if isinstance(wanted, str):
        is_last = may_go_back and present[-1:] == [wanted]
        own = wanted, is_plain(wanted), layout.folder_of(wanted).exists(), is_last
    else:
        own = "", False, False, True
    every = checkpoints.meet(layout, (bool(wanted), [*filter(is_plain, present)][-1:], *own))
    wants, plains, names, are_plain, are_ours, are_last = zip(*every)
    if not any(wants):
        return None
    if any(are_plain) or not (any(are_ours) or all(are_last)):
        return Path(layout.parent, own[0] or max(names))
    opened = checkpoints.open({*names} - {""}, or_newest=all(are_last))
    plain = max((name for each in plains for name in each), key=number_of, default=None)
    if plain and (not opened or (opened.is_newest and number_of(plain) > number_of(opened.name))):
        return Path(layout.parent, plain)
    if checkpoints.sites.is_first and all(are_last):
        found = f"resuming from {layout.parent / opened.name}" if opened else None
        announce(found or f"{layout.parent} has no checkpoint, so the run starts anew")
    return opened


def beyond_limit(
    names: Iterable[str], newest: str, limit: int, protected: Collection[str] = ()
) -> list[str]:
    """Returns the folders to delete. Those after the `newest` are abandoned, and go first."""

    def worth(name: str) -> tuple[bool, bool, int]:
        return name in (newest, *protected), number_of(name) <= number_of(newest), number_of(name)

    return [name for name in sorted(names, key=worth, reverse=True)[limit:] if not worth(name)[0]]
