# SPDX-License-Identifier: Apache-2.0
"""Waits for collectives such that a failure or the closing of the group interrupts the wait."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from .._torch.profiling import named
from .aborts import abort
from .connections import (
    backend_of,
    expect_no_error,
    expect_no_peer_abort,
    is_aborted,
    shares_aborts,
    wait_for_ended,
)
from .host.mailbox import Transfer
from .lifeline import job_ranks, link_of
from .long_waits import Wait, name_peers

ASK_SECONDS = 1.0  # the interval at which a long wait checks the store for a peer's abort


def checks_waits(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Whether waits block the host, so that it sees a collective's failure before it enqueues work
    that uses the result. Otherwise, kernels queued after an aborted collective run on garbage.
    """
    blocking = os.environ.get("TORCH_NCCL_BLOCKING_WAIT", "0").lower() in ("1", "y", "yes", "true")
    return device.type != "cuda" or blocking or link_of(group) is not None or shares_aborts(group)


def expect_working(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """If the NCCL group has failed, aborts it with its linked groups and raises. Call it before
    starting a collective, where torch would find the error and abort only this group.
    """
    if device.type == "cuda" and checks_waits(group, device):
        try:
            expect_no_error(backend_of(group, device))
        except RuntimeError as error:
            abort(group or dist.group.WORLD, device, error)
            raise


def _wait_on_host(
    group: dist.ProcessGroup, work: Any, device: torch.device, limit: timedelta | None
) -> None:
    """Polls an NCCL collective until it completes, and aborts the group on an error or a timeout. A
    plain wait could hang, since NCCL's kernels may keep waiting after an error.
    """
    backend = backend_of(group, device)
    start, timeout = time.monotonic(), (limit or c10d.timeout_of(backend.options)).total_seconds()
    try:
        if not c10d.is_registered(group) and not is_aborted(backend):
            work.wait()  # destroy_process_group() has completed it
            return
        expect_no_error(backend)
        asked = 0.0
        while not work.is_completed():
            expect_no_error(backend)
            if (waited := time.monotonic() - start) > timeout:
                raise dist.DistNetworkError(f"a collective has timed out after {timeout:g} s")
            if waited > asked + ASK_SECONDS:
                asked = waited
                expect_no_peer_abort(backend)
            time.sleep(min(waited / 50, 0.002))
        wait_for_ended(backend, work)
    except RuntimeError as error:
        abort(group, device, error)
        raise


def _wait_for_transfer(group: dist.ProcessGroup | None, transfer: Transfer) -> None:
    """Adds the awaited ranks to a failure, since gloo names only an address."""
    try:
        transfer.wait()
    except dist.DistNetworkError as error:
        with suppress(KeyError, RuntimeError, ValueError):  # The group may have been destroyed.
            peers = name_peers(_own_and_missing(group, [transfer])[1])
            error.args = (f"while waiting for {peers}: {error}",)
        raise


def wait_for(
    group: dist.ProcessGroup | None,
    works: Sequence[Any],
    on: torch.device,
    nccl_timeout: timedelta | None = None,
) -> None:
    """Waits for all `works`. Call it within guarded(). Closing a standalone group interrupts it."""
    if not works:
        return
    link = link_of(group)
    with named("messages"), Wait(partial(_own_and_missing, group, works)):
        for work in works:
            if on.type == "cuda" and checks_waits(group, on):
                _wait_on_host(group or dist.group.WORLD, work, on, nccl_timeout)
            elif isinstance(work, Transfer):
                _wait_for_transfer(group, work)
            elif link is None:
                work.wait()
            else:
                link.lifeline.run(work.wait)


def _own_and_missing(group: dist.ProcessGroup | None, works: Sequence[Any]) -> tuple[int, set[int]]:
    """Returns this rank's number in the job, and those of the peers that `works` wait for. Only a
    Transfer knows them, unless there is just one peer."""
    ranks, own = job_ranks(group), dist.get_rank(group)
    missing = {peer for work in works if isinstance(work, Transfer) for peer in work.missing()}
    return ranks[own], {ranks[peer] for peer in ({1 - own} if len(ranks) == 2 else missing)}
