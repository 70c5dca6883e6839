# SPDX-License-Identifier: Apache-2.0
"""Transfers weights and optimizer state to the ranks of a new group. The state of the C++
optimizers is moved by the C++ library."""

import io
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
import torch.distributed as dist

from .. import _core
from .._comm.collectives import objects_of
from .._comm.communicator import Communicator, Waiter, explain_errors
from .._comm.dense_copy import can_slice, send_vectors, share_slices, slice_of
from .._comm.plain import load_tensors
from .._comm.progress import Progress
from .._comm.topology import ranks_of
from .._engine.parameter_set import ParameterSet
from .._model.parameters import local
from .._model.storage import absence
from .._model.tensor_table import elements
from .._state.record import Record
from .._step.replica import Replica
from .._watch.audit import fingerprint
from .leader_settings import SetNotes
from .roster import Claim


def move_replica(
    comm: Communicator,
    new: Replica | None,
    old: Replica | None,
    claim: Claim,
    notes: Sequence[SetNotes],
) -> tuple[list[int], int]:
    """Moves the weights and the optimizer state from the ranks' `old` Replicas to the `new` ones.

    Collective on `comm` and within the new node. `new` is None on a rank that leaves, and `old` is
    None on a rank that contributes no state. Returns the indices of the old nodes whose state is
    lost, and the bytes that this rank received.
    """
    lost, received = set[int](), 0
    for b, set_notes in enumerate(notes):
        to, of = (None if each is None else each.parameter_sets[b] for each in (new, old))
        nodes, count = _move_set(comm, to, of, claim)
        lost, received = lost.union(nodes), received + count
        if to is not None:
            set_notes.restore(to)
    if new is not None:
        new.calls = claim.calls
        if new.muon.hidden:
            received += new.muon.adopt(comm, {} if old is None else old.muon.momenta)
    elif old is not None and old.muon.hidden:
        old.muon.lend(comm)
    return sorted(lost), received


def _move_set(
    comm: Communicator, new: ParameterSet | None, old: ParameterSet | None, claim: Claim
) -> tuple[list[int], int]:
    own = new or old
    weights = [] if own is None else own.table.weights()
    stream = torch.cuda.current_stream().cuda_stream if comm.memory.is_cuda else 0
    progress = Progress("receiving weights and optimizer state")

    def exchange(send: int, sent: Sequence[int], recv: int, arriving: Sequence[int]) -> Waiter:
        progress.add(sum(arriving) - arriving[comm.rank])
        return comm.exchange(send, sent, recv, arriving)

    group = _core.ProcessGroup(comm.rank, comm.size, comm.allocate, comm.all_gather, exchange)
    cores = (None if each is None else each.engine.core for each in (new, old))
    addresses = [tensor.data_ptr() for tensor in weights]
    with explain_errors():
        lost, received = _core.move_state(
            group, *cores, addresses, claim.steps, claim.skipped, stream
        )
    if new is not None:
        new.engine.core.all_gather(stream)
        new.table.write_back(weights, after_step=False)
        new.comm.received = 0
    return lost, received


def _fingerprint_of(tensor: torch.Tensor) -> tuple[object, int, int]:
    """Returns the tensor's shape and dtype, its hash, and its bytes if they form one vector."""
    values = tensor.dequantize() if tensor.is_quantized else tensor
    size = tensor.nbytes if can_slice(tensor) else 0
    return (tuple(tensor.shape), tensor.dtype), fingerprint(values), size


def copy_tensors(comm: Communicator, source: int, tensors: Mapping[str, torch.Tensor]) -> int:
    """Copies `tensors` from rank `source` to all ranks, and returns the bytes received. Collective.

    Only tensors that differ are sent, because a frozen model is large and usually already equal on
    all ranks. Tensors that are offloaded or differ in shape are skipped, and left to the step's
    periodic comparison of the replicas.
    """
    present = {name: local(t).detach() for name, t in tensors.items() if not absence(t)}
    every = objects_of(comm.group, {name: _fingerprint_of(t) for name, t in present.items()})
    received, by_targets = 0, dict[tuple[int, ...], list[torch.Tensor]]()
    for name, (kind, bits, size) in every[source].items():
        prints = enumerate(each.get(name, (None, 0, 0)) for each in every)
        targets = [rank for rank, found in prints if found[0] == kind and found[1] != bits]
        if not targets:
            continue
        if comm.shares_messages and size > 0 and all(every[r][name][2] for r in targets):
            if comm.rank in (source, *targets):
                vector = slice_of(present[name])
            else:
                vector = torch.empty(size, dtype=torch.uint8, device="meta")
            by_targets.setdefault(tuple(targets), []).append(vector)
        elif comm.rank == source:
            torch.save(present[name].to("cpu", copy=True), buffer := io.BytesIO())
            for rank in targets:
                comm.send_state(torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8), rank)
        elif comm.rank in targets:
            data = comm.receive_state(source)
            present[name].copy_(load_tensors(data.numpy().tobytes()))
            received += data.nbytes
    for ranks, vectors in by_targets.items():
        size = sum(map(len, vectors)) * (comm.rank in ranks)
        progress = Progress("receiving frozen weights and buffers", size) if size else None
        send_vectors(comm, vectors, source, ranks, progress)
        received += size
    return received


def copy_untrained(
    comm: Communicator,
    source: int,
    tensors: Mapping[str, torch.Tensor],
    place: tuple[int, int],
    within: dist.ProcessGroup | None,
) -> int:
    """Like copy_tensors(), but through the host a frozen parameter crosses the link only once per
    node. `place` is this rank's position in its node, and the node's size. `within` is its new
    node, or None if it leaves; the call is collective there too."""
    if place[1] == 1 or not comm.shares_messages:
        return copy_tensors(comm, source, tensors)
    device = comm.memory.device  # A node's group may take no tensor of another device.
    kinds = {
        name: (tuple(t.shape), t.dtype)
        for name, t in tensors.items()
        if isinstance(t, torch.nn.Parameter) and not absence(t) and can_slice(t, device)
    }
    every = objects_of(comm.group, kinds)
    sliced = [name for name, kind in kinds.items() if all(e.get(name) == kind for e in every)]
    slices = {name: slice_of(tensors[name], *place) for name in sliced}
    received = copy_tensors(comm, source, slices)
    if within is not None:
        lists = objects_of(within, sliced)
        common = sorted(set(sliced).intersection(*lists))
        share_slices(Communicator(within, device), [tensors[name] for name in common])
    return received + copy_tensors(comm, source, tensors)  # This sends whatever still differs.


def equalize_copies(replica: Replica) -> list[Callable[[], None]]:
    """Makes tensors that are duplicated within a replica equal again after a failure.

    Tied weights, and norms under tensor parallelism, are updated separately on each rank that holds
    them, so a failure can interrupt the copies at different points. This broadcasts the first
    rank's weights, and returns functions that load that rank's optimizer state. Collective on the
    model's groups.
    """
    sets, meshes = replica.parameter_sets, replica.parts.meshes.items()
    copies = [(each, group) for each in sets for ranks, group in meshes if ranks not in each.split]
    tied = [(each, each.tied) for each in sets if each.tied is not None]
    states: dict[ParameterSet, torch.Tensor] = {}
    for each, group in [*copies, *sorted(tied, key=lambda pair: ranks_of(pair[1]))]:
        engine, weights = each.engine, each.table.weights()
        comm = Communicator(group, each.table.device)
        comm.broadcast_all([*map(elements, weights), engine.steps])
        each.table.write_back(weights, after_step=False)
        if comm.rank > 0:
            states[each] = comm.receive_state(0)
        elif each not in states:
            states[each] = engine.core.save(engine.stream())
        for rank in range(1, comm.size) if comm.rank == 0 else ():
            comm.send_state(states[each], rank)
    return [partial(_adopt, each, state) for each, state in states.items()]


def _adopt(parameter_set: ParameterSet, state: torch.Tensor) -> None:
    """Loads another rank's saved `state` into `parameter_set`. The tensor names in it are replaced
    with this rank's, because pipeline stages name a tied tensor differently."""
    record, names = Record(state), [span.name for span in parameter_set.engine.spans]
    if record.layout.names != names:
        state = torch.from_numpy(record.core.with_names(names))
    _, restore = parameter_set.engine.read_own(state)
    restore()
