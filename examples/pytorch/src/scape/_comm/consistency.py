# SPDX-License-Identifier: Apache-2.0
"""Checks that all ranks have the same settings, and raises the same error on all if not."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from .collectives import first_object, objects_of
from .communicator import Communicator
from .failures import explain_errors
from .lifeline import job_rank, job_ranks
from .mailbox import mailbox_of


def _difference(own: Mapping[str, Any], theirs: Mapping[str, Any], rank: int) -> str | None:
    for what, other in itertools.zip_longest(own, theirs):
        if what is not None and what not in theirs:
            return f"{what} exists here and not on rank {rank}"
        if other is not None and other not in own:
            return f"{other} exists on rank {rank} and not here"
        if repr(own[what]) != repr(theirs[what]):  # a NaN differs from itself
            return f"{what} is {own[what]}, which differs from {theirs[what]} on rank {rank}"
    return None


@explain_errors()
def expect_agreement(
    groups: Iterable[dist.ProcessGroup | None],
    own: Mapping[str, Any],
    error: Exception | None = None,
) -> None:
    """Raises the same error on all ranks of the groups if one has an error, or something else than
    the first of a group. Ranks that are in several groups pass on what they heard. The keys of
    `own` name its values in the message."""
    groups = [*groups]
    rank = job_rank(groups[0] if groups else None)
    text = None if error is None else f"rank {rank}: {error}"
    for group in groups:
        if mailbox_of(group) is not None:
            (same,) = Communicator(group, torch.device("cpu")).same([(own, text)])
            if same:
                continue
        facts = first_object(group, own if error is None else None)
        if text is None and facts is not None:
            difference = _difference(own, facts, job_ranks(group)[0])
            text = difference and f"rank {rank}: {difference}"
        text = next((found for found in objects_of(group, text) if found is not None), None)
    if text is not None:
        raise ValueError(f"scape, {text}") from error
