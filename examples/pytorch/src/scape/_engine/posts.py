# SPDX-License-Identifier: Apache-2.0
"""Brings a few numbers of each step to the host, which reads them some steps later."""

from typing import NamedTuple

import torch


class _Post(NamedTuple):
    """The values of one step, on the host once `copied` has happened."""

    step: int
    values: torch.Tensor
    copied: torch.cuda.Event | None


class Posts:
    """Keeps each step's values for `lag` further steps."""

    def __init__(self, lag: int) -> None:
        self._posts: list[_Post | None] = [None] * (lag + 1)

    def post(self, step: int, values: torch.Tensor) -> None:
        """Does not wait for the device. A delayed step calls it in the background."""
        slot, copied = step % len(self._posts), None
        if values.is_cuda:
            if (old := self._posts[slot]) is not None and old.copied is not None:
                on_host, copied = old.values, old.copied
            else:
                with torch.inference_mode(False):
                    on_host = torch.empty_like(values, device="cpu", pin_memory=True)
                copied = torch.cuda.Event()
            values = on_host.copy_(values, non_blocking=True)
            copied.record()
        self._posts[slot] = _Post(step, values, copied)

    def read(self, step: int) -> list[float]:
        """Returns what was posted in `step`, if anything. Waits until the device has got there."""
        post = self._posts[step % len(self._posts)]
        if post is None or post.step != step:
            return []
        if post.copied is not None:
            post.copied.synchronize()
        return [*post.values.tolist()]
