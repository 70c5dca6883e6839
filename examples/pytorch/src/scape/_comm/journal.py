# SPDX-License-Identifier: Apache-2.0
"""Completes the collectives that only some ranks have started when a step is abandoned."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import torch
import torch.distributed as dist


class Started(NamedTuple):
    """A collective on bytes. An all-to-all has counts by rank, and an all-gather one count."""

    kind: Literal["all_gather", "all_to_all"]
    sent: Sequence[int]
    received: Sequence[int]


def catch_up(
    journals: Sequence[Sequence[Started]], group: dist.ProcessGroup, device: torch.device
) -> None:
    """Collective. `journals` has what each rank has started in the step, which is a prefix of one
    sequence. Takes part, with zeros, in what this rank has missed, and waits until all is done."""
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
