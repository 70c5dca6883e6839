# SPDX-License-Identifier: Apache-2.0
"""Completes the collectives that only some ranks have started when a step is abandoned."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

import torch
import torch.distributed as dist


class Started(NamedTuple):
    """A record of a started collective, with its byte counts: one per rank for an all-to-all, and a
    single one for an all-gather.
    """

    kind: Literal["all_gather", "all_to_all"]
    sent: Sequence[int]
    received: Sequence[int]


def catch_up(
    journals: Sequence[Sequence[Started]], group: dist.ProcessGroup, device: torch.device
) -> None:
    """Collective. Completes the collectives of an abandoned step that only some ranks started.

    `journals` lists what each rank has started, which is a prefix of the same sequence. This rank
    joins the collectives that it has missed, sending zeros, and waits until all have finished.
    """
    rank, longest = dist.get_rank(group), max(journals, key=len)

    def zeros(counts: Sequence[int]) -> torch.Tensor:
        return torch.zeros(sum(counts), dtype=torch.uint8, device=device)

    for j in range(len(journals[rank]), len(longest)):
        kind, sent, received = longest[j]
        if kind == "all_gather":
            dist.all_gather_into_tensor(zeros(received), zeros(sent), group)
        else:
            sent = [peer[j].received[rank] if j < len(peer) else 0 for peer in journals]
            received = [peer[j].sent[rank] if j < len(peer) else 0 for peer in journals]
            dist.all_to_all_single(zeros(received), zeros(sent), received, sent, group)
    dist.all_reduce(last := zeros([1]), group=group)
    last.item()
