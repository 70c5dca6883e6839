# SPDX-License-Identifier: Apache-2.0
"""Ends a backend's connections from any thread, and asks NCCL for errors."""

import ctypes
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import cache
from itertools import product
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from .handlers import handler
from .host.descriptors import Handle, hang_up, opened
from .notices import log

# No message has this tag or the next ones, so a receive with them times out; see disconnect().
CUT_TAG = 0x5CA9E200
NCCL_CUDA_ERROR, NCCL_IN_PROGRESS = 1, 7
# How long an abort waits for another thread that is starting a collective. A start that takes
# longer is blocked on a peer, as when NCCL connects for a new kind of collective.
START_SECONDS = 2.0
REVOKE_SECONDS = 20.0  # NCCL sleeps for seconds between two tries to connect.
_ABORTED_KEY = "scape/aborted"


class _Access:
    """The locks and flag that keep threads from using an NCCL communicator that an abort frees."""

    def __init__(self) -> None:
        self.is_aborted = False
        self.store: dist.Store | None = None  # see share_aborts()
        self.aborting, self.starting = threading.Lock(), threading.RLock()


_accesses: weakref.WeakKeyDictionary[Any, _Access] = weakref.WeakKeyDictionary()
_backends: weakref.WeakKeyDictionary[dist.ProcessGroup, Any] = weakref.WeakKeyDictionary()
_companions: weakref.WeakKeyDictionary[Any, Sequence[Any]] = weakref.WeakKeyDictionary()
_sockets: weakref.WeakKeyDictionary[Any, Sequence[Handle]] = weakref.WeakKeyDictionary()


def _access_to(backend: Any) -> _Access:
    return _accesses.get(backend) or _accesses.setdefault(backend, _Access())


def backend_of(group: dist.ProcessGroup | None, device: torch.device) -> Any:
    """Returns the group's GPU backend. The Python object is cached for the lifetime of `group`,
    because it is the weak key of the backend's _Access.
    """
    group = group or dist.group.WORLD
    return _backends.get(group) or _backends.setdefault(group, c10d.get_backend(group, device))


def is_aborted(backend: Any) -> bool:
    return _access_to(backend).is_aborted


def share_aborts(group: dist.ProcessGroup, device: torch.device) -> None:
    """Makes any later abort of `group` visible to its other ranks through the store, since NCCL
    does not notify peers on the same machine. For a group with blocking waits, all ranks call it
    before the first collective.
    """
    store = _access_to(backend_of(group, device)).store = c10d.store_of(group)
    store.delete_key(_ABORTED_KEY)  # the key may be left over from before a restart


def shares_aborts(group: dist.ProcessGroup | None) -> bool:
    backend = None if group is None else _backends.get(group)
    return backend is not None and _access_to(backend).store is not None


def expect_no_peer_abort(backend: Any) -> None:
    if (store := _access_to(backend).store) is not None and store.check([_ABORTED_KEY]):
        raise dist.DistNetworkError("NCCL's communicator was aborted on another rank")


def _expect_open(backend: Any) -> None:
    if is_aborted(backend):
        raise dist.DistNetworkError("NCCL's communicator was aborted")
    # Raise before torch sees the error. It would abort only this communicator, which can hang; see
    # abort_together().
    if c10d.is_nccl2(type(backend)) and (error := backend.get_error().name) != "SUCCESS":
        raise dist.DistNetworkError(f"NCCL's communicator has failed: {error}")


@handler
def starting(group: dist.ProcessGroup | None, device: torch.device) -> Iterator[None]:
    """Wraps the start of an NCCL collective. A concurrent abort waits for the block to end, and
    entering it after an abort raises DistNetworkError, as does a start that the abort has ended.
    """
    backend = backend_of(group, device)
    with _access_to(backend).starting:
        _expect_open(backend)
        try:
            yield
        except RuntimeError as error:
            if is_aborted(backend):
                raise dist.DistNetworkError("NCCL's communicator was aborted") from error
            raise


def _await_start(backend: Any, seconds: float) -> bool:
    """Waits until no other thread is starting a collective. Returns False at the time limit."""
    lock = _access_to(backend).starting
    if has_ended := lock.acquire(timeout=seconds):
        lock.release()
    return has_ended


def _succeeds(function: str, *arguments: object) -> bool:
    """Calls NCCL. It only logs a failure, because the abort that follows must still be tried."""
    if (result := getattr(_nccl(), function)(*arguments)) in (0, NCCL_IN_PROGRESS):
        return True
    reason = _nccl().ncclGetErrorString(result).decode()
    log.error("scape: %s has failed (%s), so the abort of NCCL may hang", function, reason)
    return False


@handler
def _group_call() -> Iterator[None]:
    with ExitStack() as stack:
        if _succeeds("ncclGroupStart"):
            stack.callback(_succeeds, "ncclGroupEnd")
        yield


def _revoke(backends: Sequence[Any]) -> None:
    """Makes the blocked starts of torch's newer NCCL backends fail. Their abort() cannot, because
    it needs a mutex that the start holds. NCCL has this call since 2.28.7.

    NCCL's guide allows no abort while another thread is in a call. The order below follows its
    sources, of 2.28.7 to 2.32.7."""
    if not (backends and hasattr(_nccl(), "ncclCommRevoke")):
        return
    # Within a group call, NCCL only sets the abort flags. The call's end stops the proxy threads
    # and clears the flags, so the starts must have seen them by then.
    with _group_call():
        revoked = [
            backend
            for backend in backends
            if _succeeds("ncclCommRevoke", ctypes.c_void_p(c10d.nccl_communicator(backend)), 0)
        ]
        for backend in revoked:
            if not _await_start(backend, REVOKE_SECONDS):
                log.error("scape: NCCL is still connecting after a revoke, so its abort may hang")


def abort_together(backends: Iterable[Any]) -> None:
    """Aborts NCCL backends concurrently, since each abort waits for the kernels of all the
    others.
    """
    with ExitStack() as held:
        accesses = {backend: _access_to(backend) for backend in sorted(backends, key=id)}
        for access in accesses.values():
            held.enter_context(access.aborting)
        living = [backend for backend in accesses if not is_aborted(backend)]
        for access in map(_access_to, living):
            access.is_aborted = True
            if access.store is not None:
                with suppress(RuntimeError):  # if the store is down, the peers notice that instead
                    access.store.set(_ABORTED_KEY, "1")
        newer = [backend for backend in living if c10d.is_nccl2(type(backend))]
        if not all(_await_start(backend, START_SECONDS) for backend in living):
            _revoke(newer)
        if len(living) < 2 or newer != living:
            run_together([backend.abort for backend in living])
            return
        # Backends that were split from one parent share a mutex, so threads would abort them one at
        # a time. An NCCL group call aborts them concurrently.
        with _group_call():
            for backend in living:
                backend.abort()


def run_together(aborts: Sequence[Callable[[], None]]) -> None:
    threads = [threading.Thread(target=abort) for abort in aborts]
    with suppress(RuntimeError):  # threads cannot start during interpreter shutdown
        for thread in threads[1:]:
            thread.start()
    for abort, thread in zip(aborts, threads):
        if thread.ident is None:
            abort()
        else:
            thread.join()


def disconnect_with(backend: Any, others: Sequence[Any]) -> None:
    """Makes disconnect() of a gloo backend close `others` too, in place of any earlier ones."""
    _companions[backend] = others


def disconnect_sockets_with(backend: Any, sockets: Sequence[Handle]) -> None:
    """Makes disconnect() of a gloo backend shut its `sockets` down. gloo only closes them, which no
    peer notices while a forked process, such as a data loader's worker, shares them."""
    _sockets[backend] = sockets


def disconnect(backend: Any) -> None:
    """Closes a backend's connections, so that the other ranks' waits fail. NCCL is aborted. For
    gloo, this lets a receive time out, upon which gloo closes all connections.
    """
    if not isinstance(backend, dist.ProcessGroupGloo):
        abort_together([backend])
        return
    peers = [peer for peer in range(backend.size()) if peer != backend.rank()]
    for each in backend, *_companions.get(backend, ()):
        for connection in opened(_sockets.get(each, ())):
            hang_up(connection)
        # gloo picks the network interface by the tag.
        for tag, peer in product(range(CUT_TAG, CUT_TAG + c10d.gloo_interfaces(each)), peers):
            with suppress(RuntimeError), c10d.unprofiled():
                work = each.recv([torch.empty(1, device="cpu")], peer, tag)
                work.wait(timedelta(milliseconds=1))


def wait_for_ended(backend: Any, work: Any) -> None:
    """Calls wait() on a completed NCCL collective, or raises if the collective failed.

    torch's wait() on a failed collective aborts the communicator, so it must not race with another
    thread's abort. torch's newer NCCL backend would abort only this communicator and then block on
    the kernels of the others, so there a failure is raised without calling wait().
    """
    expect_no_error(backend)
    for each in getattr(work, "works", [work]) if c10d.is_nccl2(type(backend)) else ():
        if (result := each.get_future_result()).done() and result.value() != 0:
            raise dist.DistNetworkError("a collective has timed out or failed")
    with _access_to(backend).aborting:
        _expect_open(backend)
        work.wait()
    expect_no_error(backend)


@cache
def _nccl() -> ctypes.CDLL:
    """Returns the NCCL library that torch has loaded."""
    library = ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD)
    library.ncclGetErrorString.restype = ctypes.c_char_p
    return library


def expect_no_error(backend: Any) -> None:
    """Raises if an NCCL backend has failed or was aborted. The backend must use blocking waits, or
    torch's watchdog could abort it during this call.

    A failed collective completes just like a successful one. torch's older NCCL backend checks for
    errors in wait(). The newer one does not, so for it this function asks NCCL directly.
    """
    with _access_to(backend).aborting:
        _expect_open(backend)
        if not c10d.is_nccl2(type(backend)):
            return
        if not (communicator := c10d.nccl_communicator(backend)):
            raise dist.DistNetworkError("NCCL's communicator was aborted")
        state = ctypes.c_int()
        result = _nccl().ncclCommGetAsyncError(ctypes.c_void_p(communicator), ctypes.byref(state))
    if (error := result or state.value) not in (0, NCCL_IN_PROGRESS):
        kind = dist.DistBackendError if error == NCCL_CUDA_ERROR else dist.DistNetworkError
        raise kind(f"NCCL: {_nccl().ncclGetErrorString(error).decode()}")
