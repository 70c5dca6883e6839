# SPDX-License-Identifier: Apache-2.0
"""Connects gloo's ranks in few round trips.

By default, gloo needs about three round trips per peer to read its address from the store, and one
more to connect.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..._torch import c10d
from . import descriptors, listeners
from .addresses import LOOPBACK
from .sockets import adopt_gloo, ticket_in
from .trust import Secret

CONNECT_TAG = 0x5CA9E003  # No message has this tag. A receive with it only opens the connections.


@contextmanager
def environment(values: dict[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


@contextmanager
def reading_at_once(store: dist.Store, timeout: timedelta) -> Iterator[None]:
    """Makes gloo read all peers' addresses in one request. That request uses the store's timeout,
    which is therefore set to `timeout` within the block.
    """
    name, client = "GLOO_ENABLE_STORE_V2_API", c10d.tcp_store_behind(store)
    if name in os.environ or client is None:
        yield
        return
    before = client.timeout
    client.set_timeout(timeout)
    try:
        with environment({name: "1"}):
            yield
    finally:
        client.set_timeout(before)


def _connect_at_once(store: dist.Store, rank: int, size: int, timeout: timedelta, host: str) -> Any:
    """Creates a gloo backend that connects to all peers concurrently, or returns None if this torch
    version cannot. The backend is lazy, and reads the addresses from a local copy of the store.
    Posting a receive from any source then opens all connections.
    """
    copy, keys = dist.HashStore(), [*map(c10d.gloo_address_key, range(size))]
    if not c10d.has_lazy_gloo():
        return None
    backend = c10d.new_gloo(copy, rank, size, timeout, host, lazy_init=True)
    if not copy.check([keys[rank]]):
        return None
    store.set(keys[rank], copy.get(keys[rank]))
    store.wait(keys, timeout)
    for key, address in zip(keys, store.multi_get(keys)):
        copy.set(key, address)
    with c10d.unprofiled():
        backend.recv_anysource([torch.empty(1, device="cpu")], CONNECT_TAG)
    return backend


def connect_gloo(
    store: dist.Store, rank: int, size: int, timeout: timedelta, host: str | None
) -> Any:
    """Collective. Returns a backend whose connections are all made and tuned, and lead to ranks
    that can read `store`. Its port is closed."""
    if fault := descriptors.shortage(size):
        raise RuntimeError(f"scape: {fault}")
    if size == 1:
        return c10d.new_gloo(store, rank, size, timeout, LOOPBACK)
    backend = _connect_at_once(store, rank, size, timeout, host) if host else None
    if backend is None:
        with reading_at_once(store, timeout):
            backend = c10d.new_gloo(store, rank, size, timeout, host)
    listeners.close(adopt_gloo([backend], Secret(ticket_in(store), ""), timeout))
    return backend
