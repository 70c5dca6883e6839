# SPDX-License-Identifier: Apache-2.0
"""Replicas that die and come back, in processes that do not.

The default group only lets the test compare notes. The optimizers are on groups that are made from
its store, and a rank dies by closing those, which is all that the others can see of a death.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import Any
from unittest import mock

import machine
import reference
import scape
import torch
import torch.distributed as dist
from collective_log import COLLECTIVES
from scape._comm import communicator, standalone
from scape._comm.host import mailbox
from scape._comm.transport import HOST
from torch import nn

TIMEOUT = timedelta(minutes=2)
Moments = dict[tuple[str, str], tuple[torch.Tensor, torch.Tensor]]  # indices and values

_numbers = itertools.count()


def everyone(own: Any) -> list[Any]:
    every = [own] * dist.get_world_size()
    dist.all_gather_object(every, own)
    return every


def connect(
    members: Sequence[int], on_host: bool = False, timeout: timedelta = TIMEOUT
) -> dist.ProcessGroup | None:
    """All ranks call it. None for those that are no `members`."""
    name = f"{next(_numbers)} {members}"
    if dist.get_rank() not in members:
        return None
    store = dist.PrefixStore(name, dist.distributed_c10d._get_default_store())
    rank, device = [*members].index(dist.get_rank()), HOST if on_host else machine.device()
    return standalone.connect(store, rank, len(members), device, timeout, address="127.0.0.1")


class Member:
    """One rank of a replica of `width` ranks. It starts as a newcomer, with weights of its own.

    With `shard`, which splits the model, each rank of a replica is in a group of its own."""

    def __init__(
        self,
        options: dict[str, Any],
        model: Callable[[], nn.Module] = reference.mlp,
        width: int = 1,
        shard: Callable[[nn.Module], object] | None = None,
    ) -> None:
        self._width, self._is_split = width, shard is not None
        self.replica = dist.get_rank() // width
        self.model, self.step = model(), 0
        with torch.no_grad():
            for p in self.model.parameters():
                p += 0.01 * self.replica
        if shard is not None:
            shard(self.model)
        self._options = {**options, "ranks_per_node": 1 if shard else width}
        self.start_anew()

    def start_anew(self, **options: Any) -> None:
        """All ranks call it or skip_turn()."""
        self.group = self.connect([self.replica])
        self.optimizer = reference.ours(
            self.model, self._options, process_group=self.group, **options
        )

    @staticmethod
    def skip_turn() -> None:
        next(_numbers)

    def connect(
        self, replicas: Sequence[int], timeout: timedelta = TIMEOUT
    ) -> dist.ProcessGroup | None:
        places = [dist.get_rank() % self._width] if self._is_split else range(self._width)
        members = [replica * self._width + i for replica in replicas for i in places]
        return connect(members, on_host=self._options.get("transport") == "host", timeout=timeout)

    def regroup(self, replicas: Sequence[int], leave: bool = False) -> Any:
        """All ranks call it. None on those of other replicas."""
        if (group := self.connect(replicas)) is None:
            return None
        old, self.group = self.group, group
        result = self.optimizer.regroup(group, leave=leave)
        standalone.close(old)
        self.step = result.step
        return result

    def train(self, steps: int) -> None:
        for _ in range(steps):
            reference.loss(self.model, self.step).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1

    def die(self) -> None:
        standalone.close(self.group)

    def weights(self) -> bytes:
        parts = (getattr(t, "_local_tensor", t) for t in self.model.state_dict().values())
        return b"".join(communicator.as_bytes(t).cpu().numpy().tobytes() for t in parts)

    def moments(self) -> Moments:
        """Of this rank's shard."""
        self.optimizer._replica.settle("reading the moments")
        found: Moments = {}
        for each in self.optimizer._replica.parameter_sets:
            for (i, p), name in itertools.product(
                enumerate(each.parameters), ("first_moment", "second_moment")
            ):
                if pieces := each.pieces(i):
                    indices = torch.cat([torch.arange(own.start, own.stop) for _, own in pieces])
                    values = torch.cat([getattr(each.engine, name)[at] for at, _ in pieces])
                    found[p.name, name] = indices, values.view(torch.int32).cpu()
        return found

    def compare(self, replicas: Sequence[int], before: Moments | None = None) -> None:
        """All ranks call it. The replicas have one step and the same weights, and all that was in
        a rank's moments `before` is in theirs."""
        place = dist.get_rank() % self._width if self._is_split else 0
        own = None
        if self.replica in replicas:
            weights = (getattr(p, "_local_tensor", p) for p in self.model.parameters())
            assert all(tensor.isfinite().all() for tensor in weights)
            own = place, self.step, self.weights(), self.moments()
        every = [each for each in everyone(own) if each is not None]
        assert len(every) == len(replicas) * self._width
        assert len({step for _, step, _, _ in every}) == 1
        alike = [each for each in every if each[0] == place]
        assert len({weights for _, _, weights, _ in alike}) == 1
        for key, (indices, values) in (before or {}).items():
            shards = [moments[key] for *_, moments in alike if key in moments]
            all_indices, all_values = map(torch.cat, zip(*shards))
            assert torch.equal(all_values[all_indices.argsort()][indices], values), key


@contextmanager
def dying_at(point: int | None, die: Callable[[], None]) -> Iterator[list[int]]:
    """Numbers the starts and the ends of this rank's collectives, on all threads, and calls `die`
    at this one. Yields the points that have been passed."""
    passed: list[int] = []

    def reach() -> None:
        passed.append(len(passed))
        if passed[-1] == point:
            die()

    def before(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            reach()
            return original(*args, **kwargs)

        return call

    def after(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = original(*args, **kwargs)
            if args[-1]:  # not a wait for no work
                reach()
            return result

        return call

    starts = (*COLLECTIVES, "all_gather_object", "batch_isend_irecv")
    with ExitStack() as patches:
        for owner, name, wrap in (
            *((dist, name, before) for name in starts),
            (mailbox.Mailbox, "start", before),
            (communicator, "wait_for", after),
        ):
            patches.enter_context(mock.patch.object(owner, name, wrap(getattr(owner, name))))
        yield passed


def fails(action: Callable[[], object]) -> bool:
    try:
        action()
    except scape.PeerError:
        return True
    return False
