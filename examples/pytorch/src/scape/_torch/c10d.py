# SPDX-License-Identifier: Apache-2.0
"""The internals of torch.distributed: backends, their options, and the tables of process groups."""

import hashlib
import itertools
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from operator import attrgetter, methodcaller
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from .patches import Patch, replaced

_IsOpen = Callable[[dist.ProcessGroup], bool]
_numbers = itertools.count()

# The names of ProcessGroup's collective methods, across all versions of torch.
COLLECTIVE_METHODS = (
    *("allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier", "scatter", "gather"),
    *("gather_single", "allgather", "all_gather_single", "_allgather_base", "reduce_scatter"),
    *("reduce_scatter_single", "_reduce_scatter_base"),
    *("alltoall", "all_to_all_single", "alltoall_base"),
)

SPLITS_GLOO = hasattr(dist.ProcessGroup, "split_group")

default_store = distributed_c10d._get_default_store
store_of = distributed_c10d._get_process_group_store
set_default_group = distributed_c10d._update_default_pg
coalescing = distributed_c10d._coalescing_manager
abort_group = distributed_c10d._abort_process_group
# Returns the timeout in a backend's options object.
timeout_of: Callable[[Any], timedelta] = attrgetter("_timeout")
# Returns the address of a backend's NCCL communicator, or 0 after an abort.
nccl_communicator = methodcaller("_comm_ptr")


def get_backend(group: dist.ProcessGroup, device: torch.device) -> Any:
    return group._get_backend(device)


def backends_of(group: dist.ProcessGroup) -> list[Any]:
    return [group._get_backend(device) for device in group._device_types]


def unwrapped_backend(group: dist.ProcessGroup, device: torch.device) -> Any:
    """Returns the group's backend without the wrapper that TORCH_DISTRIBUTED_DEBUG=DETAIL adds."""
    backend = group._get_backend(device)
    return getattr(backend, "wrapped_pg", backend)


def group_timeout(group: dist.ProcessGroup | None, device: torch.device) -> timedelta:
    """Returns the group's timeout, or torch's default if the backend (MPI, say) exposes none."""
    with suppress(AttributeError, RuntimeError):
        return timeout_of(unwrapped_backend(group or dist.group.WORLD, device).options)
    return timedelta(minutes=30)


def is_nccl2(kind: type) -> bool:
    """Returns whether `kind` is torch's rewritten NCCL backend."""
    return kind.__name__ == "ProcessGroupNCCL2"


def tcp_store_behind(store: dist.Store) -> dist.TCPStore | None:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return store if isinstance(store, dist.TCPStore) else None


def may_connect_later(backend: Any) -> bool:
    """Whether a gloo backend of torch's, or one that was split from it, may yet need its port."""
    is_lazy = os.environ.get("TORCH_GLOO_LAZY_INIT", "0").lower() not in ("0", "n", "false")
    return is_lazy or bool(getattr(backend.options, "enable_reconfigure", False))


def gloo_interfaces(backend: Any) -> int:
    return len(backend.options._devices)


def gloo_address_key(rank: int) -> str:
    """Returns the store key under which gloo publishes the address of a rank's first interface."""
    return f"0/{rank}"


def has_lazy_gloo() -> bool:
    return "lazy_init" in (dist.ProcessGroupGloo.create_device.__doc__ or "")


def new_gloo(
    store: dist.Store, rank: int, size: int, timeout: timedelta, host: str | None, **how: bool
) -> Any:
    if host is None:
        return dist.ProcessGroupGloo(store, rank, size, timeout)
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=host, **how)]
    return dist.ProcessGroupGloo(store, rank, size, options)


def new_gloo_device(host: str | None, interface: str) -> Any:
    """Makes a gloo device on `host`, or else on `interface`, or else where torch would."""
    kind, how = dist.ProcessGroupGloo, {"lazy_init": False} if has_lazy_gloo() else {}
    if host:
        return kind.create_device(hostname=host, **how)
    if interface:
        return kind.create_device(interface=interface, **how)
    return kind.create_default_device(**how)


def new_gloo_for_sends(
    store: dist.Store, rank: int, size: int, timeout: timedelta, device: Any
) -> Any:
    """Makes a backend without worker threads, which only collectives need."""
    options = dist.ProcessGroupGloo._Options()
    options._timeout, options._devices, options._threads = timeout, [device], 0
    return dist.ProcessGroupGloo(store, rank, size, options)


def new_nccl(
    store: dist.Store, rank: int, size: int, timeout: timedelta, options: Any, device: torch.device
) -> Any:
    torch.cuda.set_device(device)
    kind: Any = dist.ProcessGroupNCCL
    options = options or kind.Options()
    options._timeout = timeout
    backend = kind(store, rank, size, options, *([device] if is_nccl2(kind) else []))
    backend.eager_connect_single_device(device)
    return backend


class _WeakKey:
    """A weak stand-in for a process group as a key in torch's global tables. A closed group's ranks
    can thus still be looked up, yet the group and its threads are freed with the last optimizer
    that uses it."""

    def __init__(self, group: dist.ProcessGroup, is_open: _IsOpen) -> None:
        self._group, self._hash, self._is_open = weakref.ref(group), hash(group), is_open

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return other is self or (other is not None and other is self._group())

    def shutdown(self) -> None:
        """Shuts the group down when destroy_process_group() calls this on every key. A closed group
        is skipped, because NCCL complains about a shutdown after an abort."""
        if (group := self._group()) is not None and self._is_open(group):
            group.shutdown()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group(), name)


def _tables() -> list[dict[Any, Any]]:
    w = distributed_c10d._world
    return [w.pg_map, w.pg_names, w.pg_backend_config, w.pg_group_ranks, w.pg_to_tag]


def _enter_weakly(group: dist.ProcessGroup, values: Sequence[Any], is_open: _IsOpen) -> None:
    """Registers `group` in torch's tables under a weak key. `values` has one entry for each of
    _tables() except the last, the tag, which is set to None."""
    key = _WeakKey(group, is_open)
    for table, value in zip(_tables(), [*values, None]):
        table.pop(group, None)
        table[key] = value
        weakref.finalize(group, table.pop, key, None).atexit = False


def register_group(
    backend: Any, store: dist.Store, device: torch.device, ranks: Sequence[int], is_open: _IsOpen
) -> dist.ProcessGroup:
    """Makes a group that torch's collectives accept, although the default group lacks its `ranks`.
    destroy_process_group() shuts it down only if it `is_open`."""
    kind, name = "nccl" if device.type == "cuda" else "gloo", f"scape-{next(_numbers)}"
    backend_type = getattr(dist.ProcessGroup.BackendType, kind.upper())
    group = dist.ProcessGroup(store, backend.rank(), len(ranks))
    group._set_default_backend(backend_type)
    # As in torch's own groups, gloo also takes a script's CUDA tensors.
    devices = dict.fromkeys([device.type, "cuda"])
    for each in devices:
        group._register_backend(torch.device(each), backend_type, backend)
    group._set_group_name(name)
    places = {rank: i for i, rank in enumerate(ranks)}
    config = ",".join(f"{each}:{kind}" for each in devices)
    _enter_weakly(group, [(kind, store), name, config, places], is_open)
    return group


def is_registered(group: dist.ProcessGroup) -> bool:
    """Returns whether torch still knows the group, which it does until destroy_process_group()."""
    return group in distributed_c10d._world.pg_map


def disown(group: dist.ProcessGroup) -> None:
    """Replaces torch's references to a registered group, which has been closed, by weak ones."""
    for tagged in distributed_c10d._world.tags_to_pg.values():
        tagged[:] = [other for other in tagged if other is not group]
    _enter_weakly(group, [table[group] for table in _tables()[:-1]], lambda _: False)


@contextmanager
def without_other_ranks(identity: str) -> Iterator[None]:
    """Lets new_group() run without the ranks outside the new group.

    use_local_synchronization is not enough, for two reasons. torch names a group by counters that
    can differ between ranks, so the name is derived from `identity` instead. And if the default
    group is bound to a device, torch splits its NCCL communicator, which needs all ranks, so the
    device is unbound meanwhile.
    """

    def fixed_name(*_: object, **__: object) -> str:
        return hashlib.sha256(identity.encode()).hexdigest()[:40]

    default = dist.group.WORLD
    if (device := default.bound_device_id) is not None:
        default.bound_device_id = None
    try:
        with replaced(Patch.GROUP_NAME, fixed_name):
            yield
    finally:
        if device is not None:
            default.bound_device_id = device


@contextmanager
def unprofiled() -> Iterator[None]:
    """Hides the collectives started in the block from torch's profiler. A collective writes to the
    profiler's records when it completes, which may be after they have been freed."""
    if profiled := torch.autograd.profiler._is_profiler_enabled:
        torch.autograd._enable_record_function(False)
    try:
        yield
    finally:
        if profiled:
            torch.autograd._enable_record_function(True)
