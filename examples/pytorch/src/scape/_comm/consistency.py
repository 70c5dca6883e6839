# SPDX-License-Identifier: Apache-2.0
"""Checks that all ranks have the same settings, and raises the same error on all if not."""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from .collectives import first_object, objects_of
from .communicator import Communicator
from .error_text import without_prefix
from .failures import explain_errors
from .handlers import handler
from .host.mailbox import mailbox_of
from .lifeline import job_rank, job_ranks

# Each value travels as its repr(), which is compared, and its str(), which is shown.
Texts = Mapping[str, tuple[str, str]]


def _difference(own: Texts, theirs: Texts, rank: int) -> str | None:
    for what, other in itertools.zip_longest(own, theirs):
        if what is not None and what not in theirs:
            return f"{what} exists here and not on rank {rank}"
        if other is not None and other not in own:
            return f"{other} exists on rank {rank} and not here"
        if own[what][0] != theirs[what][0]:
            return f"{what} is {own[what][1]}, which differs from {theirs[what][1]} on rank {rank}"
    return None


def expect_agreement(
    groups: Iterable[dist.ProcessGroup | None],
    own: Mapping[str, Any],
    error: Exception | None = None,
) -> None:
    """Collective. Raises the same ValueError on all ranks of `groups` if any rank passes an
    `error`, or has other values in `own` than the first rank of its group. A problem found in one
    group is passed on to the later groups. The keys of `own` name the values in the message.
    """
    groups = [*groups]
    rank = job_rank(groups[0] if groups else None)
    text = None if error is None else f"rank {rank}: {without_prefix(error, rank)}"
    with explain_errors():
        for group in groups:
            if mailbox_of(group) is not None:
                (same,) = Communicator(group, torch.device("cpu")).same([(own, text)])
                if same:
                    continue
            texts = {what: (repr(value), str(value)) for what, value in own.items()}
            facts = first_object(group, texts if error is None else None)
            if text is None and facts is not None:
                difference = _difference(texts, facts, job_ranks(group)[0])
                text = difference and f"rank {rank}: {difference}"
            text = next((found for found in objects_of(group, text) if found is not None), None)
    if text is not None:
        raise ValueError(f"scape, {text}") from error


@handler
def agreeing(
    groups: Iterable[dist.ProcessGroup | None],
    own: Mapping[str, Any],
    kinds: type[Exception] | tuple[type[Exception], ...] = (TypeError, ValueError),
) -> Iterator[None]:
    """Calls expect_agreement() after the block, with its error if that is of one of the `kinds`.
    The block may add to `own`."""
    try:
        yield
    except kinds as error:
        expect_agreement(groups, own, error)
    expect_agreement(groups, own)
