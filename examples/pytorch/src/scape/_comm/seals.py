# SPDX-License-Identifier: Apache-2.0
"""Checksummed messages, which the receiver can verify on its device.

An NCCL rank that aborts passes on stale bytes, and its peers' collectives may end without an error.
So each message arrives in a separate buffer and ends with a seal, which combines its checksum, its
sender and its sequence number in the group. The C++ engine seals its own messages.
"""

import random
from collections import Counter
from functools import cache
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

SEAL_BYTES, ALIGNMENT = 8, 16
# Long messages are summed into this many columns before hashing. It is a prime, so that the slots
# of NCCL's buffers begin in different columns.
FOLD_WORDS = 1021

_counts: WeakKeyDictionary[dist.ProcessGroup, Counter[object]] = WeakKeyDictionary()


def next_number(group: dist.ProcessGroup | None, pair: tuple[int, int] | None = None) -> int:
    """Returns the next sequence number, starting at 1, for the group's sealed collectives or for
    the messages of a (sender, receiver) `pair`.
    """
    counts = _counts.setdefault(group or dist.group.WORLD, Counter())
    counts[pair] += 1
    return counts[pair]


def restart_numbers(group: dist.ProcessGroup) -> None:
    """Resets the group's sequence numbers. All ranks call it when their counts may have
    diverged.
    """
    _counts.pop(group, None)


def sealed_bytes(size: int) -> int:
    return -(-(size + SEAL_BYTES) // ALIGNMENT) * ALIGNMENT


@cache
def _factors(device: torch.device) -> torch.Tensor:
    source = random.Random(0)
    return torch.tensor([source.getrandbits(63) | 1 for _ in range(2 * FOLD_WORDS)], device=device)


def _checksums(words: torch.Tensor) -> torch.Tensor:
    """Hashes each row of int64. Long rows are folded first, which bounds the temporary memory."""
    if (length := words.shape[1]) > FOLD_WORDS:
        body, rest = words.tensor_split([length - length % FOLD_WORDS], 1)
        words = body.unflatten(1, (-1, FOLD_WORDS)).sum(1)
        words[:, : rest.shape[1]] += rest
    halves = words.view(torch.int32)
    return (halves * _factors(words.device)[: halves.shape[1]]).sum(1)


class Sealed:
    """A buffer for one checksummed message of `size` bytes from each of `senders` ranks.

    `rows` has each sender's message as it is transmitted. `payloads` is a view of the rows without
    their padding and checksums.
    """

    def __init__(self, senders: int, size: int, number: int, device: torch.device) -> None:
        self.rows = torch.zeros(senders, sealed_bytes(size), dtype=torch.uint8, device=device)
        self.payloads = self.rows[:, :size]
        self._words, self._first = self.rows.view(torch.int64), number << 24

    def seal(self, sender: int) -> None:
        """Writes the checksum of `sender`'s row. Call it after writing the payload."""
        own = self._words[sender : sender + 1]
        torch.add(_checksums(own[:, :-1]), self._first + sender, out=own[:, -1])

    def is_intact(self) -> torch.Tensor:
        """Returns whether all checksums match, as a Boolean scalar on the device. It may be called
        on any stream that has waited for the rows to arrive.
        """
        words = self._words
        if words.is_cuda:
            words.record_stream(torch.cuda.current_stream(words.device))
        expected = torch.arange(self._first, self._first + len(words), device=words.device)
        return (_checksums(words[:, :-1]) + expected == words[:, -1]).all()

    def values(self, like: torch.Tensor) -> torch.Tensor:
        """The payloads, stacked, each with the shape and dtype of `like`."""
        return self.rows.view(like.dtype)[:, : like.numel()].view(len(self.rows), *like.shape)
