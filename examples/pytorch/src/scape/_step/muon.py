# SPDX-License-Identifier: Apache-2.0
"""A rank's own Muon, whose updates the engines take in place of the hidden matrices' gradients."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from .._comm.collectives import objects_of, sum_over
from .._comm.communicator import Communicator, as_bytes, explain_errors
from .._engine.parameter_set import ParameterSet
from .._model.groups import Settings
from .._model.hidden import MuonSettings
from .._model.parameters import Parameter
from .._torch import internals
from .division import Shares
from .newton_schulz import Matrix, advance, updates_of

Momenta = dict[str, torch.Tensor]


def _cost(p: Parameter) -> int:
    return p.length * min(p.muon_shape[1:])


class LocalMuon:
    """Keeps the momenta of this rank's gradients. With several ranks per node, those are the node's
    mean gradients, and each matrix belongs to one rank of the node.

    Attributes:
        hidden: the parameters that Muon trains. Other optimizers have none.
        own: those whose updates this rank computes.
        momenta: those of `own`, by name, as float32 matrices. One that is missing is zero.
    """

    def __init__(
        self, sets: Sequence[ParameterSet], replicas: Communicator, within: dist.ProcessGroup | None
    ) -> None:
        self._sets, self._replicas, self._within = sets, replicas, within
        self._node_size = 1 if within is None else within.size()
        self.hidden = [p for each in sets for p in each.parameters if p.muon_shape]
        self.own: dict[str, Parameter] = {}
        self.momenta: Momenta = {}
        self._settings: list[MuonSettings] = []
        # These are advance()'s arguments, between the two halves of a step.
        self._pending: tuple[list[Matrix], torch.Tensor, torch.Tensor] | None = None
        loads = [0] * self._node_size
        for p in sorted(self.hidden, key=_cost, reverse=True):
            loads[rank := loads.index(min(loads))] += _cost(p)
            if rank == replicas.rank % self._node_size:
                self.own[p.name] = p

    def follow(self, groups: Sequence[Mapping[str, Any]], settings: Sequence[Settings]) -> None:
        """Reads the groups' options for the next step. Raises TypeError or ValueError for an
        invalid one, or if a group wants to move a parameter between Muon and AdamW."""
        self._settings = [MuonSettings.of(g, each.density < 1) for g, each in zip(groups, settings)]
        for p in (p for each in self._sets for p in each.parameters if p.listed):
            wanted = groups[p.group]["use_muon"]
            is_matrix = p.tensor.dim() > 1 and p.length > 1
            if is_matrix and wanted is not None and wanted != bool(p.muon_shape):
                raise ValueError(
                    f"scape: parameter '{p.name}' cannot move between Muon and AdamW; restore its "
                    'group\'s "use_muon", or make a new optimizer'
                )

    def replace_gradients(
        self, max_norm: float, scale: torch.Tensor | None, shares: Shares
    ) -> None:
        """Replaces the gradients that the sets have collected with updates. Collective within the
        node. The momenta change only in end_step(). `scale` is the loss scale."""
        if not self.hidden:
            return
        places = {
            p: (each, i)
            for each in self._sets
            for i, p in enumerate(each.parameters)
            if p.muon_shape
        }
        gradients = self._node_means({p: each.take_gradient(i) for p, (each, i) in places.items()})
        count = self._micro_batches(shares)
        if not gradients or not count:
            return
        norms = internals.foreach_norm([*gradients.values()], dtype=torch.float32)
        norm = torch.linalg.vector_norm(torch.stack(norms))
        factor = norm.new_full((), 1 / (count * self._sets[0].own_divisor))
        factor = factor if scale is None else factor / scale.reshape(())
        if 0 < max_norm < math.inf:
            factor = torch.minimum(factor, max_norm / norm)
        own = [p for p in gradients if p.name in self.own]
        matrices = [Matrix(gradients[p], self._momentum(p), self._settings[p.group]) for p in own]
        # The engines average over the node, in which only this rank has an update for these.
        weight = self._node_size * count / shares.divisor
        for k, update in updates_of(matrices, factor, weight):
            each, i = places[own[k]]
            each.give_update(i, update.reshape(own[k].tensor.shape))
        self._pending = matrices, factor, ~norm.isfinite()

    def end_step(self, skips: torch.Tensor | None) -> None:
        """Advances the momenta, unless a gradient was not finite or the flag `skips` is set."""
        if self._pending is not None:
            (matrices, factor, nonfinite), self._pending = self._pending, None
            advance(matrices, factor, nonfinite if skips is None else nonfinite | (skips != 0))

    def adopt(self, comm: Communicator, held: Momenta) -> int:
        """Takes its momenta from `held`, or else from another rank of `comm` that holds them.
        Collective; see lend(). Returns the bytes received."""
        found, received = _exchange(comm, held, [*self.own])
        with torch.inference_mode(False):
            device = self._replicas.memory.device
            self.momenta = {n: m.to(device).view(self.own[n].muon_shape) for n, m in found.items()}
        return received

    def lend(self, comm: Communicator) -> None:
        """Collective with the other ranks' adopt(), for a rank that leaves."""
        _exchange(comm, self.momenta, [])

    def nbytes(self) -> int:
        return 4 * sum(p.length for p in self.own.values())

    def _momentum(self, p: Parameter) -> torch.Tensor:
        if p.name not in self.momenta:
            with torch.inference_mode(False):
                self.momenta[p.name] = p.tensor.new_zeros(p.muon_shape, dtype=torch.float32)
        return self.momenta[p.name]

    def _micro_batches(self, shares: Shares) -> float:
        """Returns how many gradients the step has added up, in the mean over the node's ranks."""
        first = self._replicas.rank - self._replicas.rank % self._node_size
        counts = shares.counts[first : first + self._node_size] or (1,)
        return sum(counts) / len(counts)

    def _node_means(
        self, gradients: Mapping[Parameter, torch.Tensor]
    ) -> dict[Parameter, torch.Tensor]:
        """Collective within the node. Averages the gradients there, where an empty tensor stands
        for zeros, and leaves out those that no rank has."""
        if self._within is None:
            return {p: gradient for p, gradient in gradients.items() if gradient.numel()}
        lengths = [p.length for p in gradients]
        flat = self._replicas.memory.new_zeros(sum(lengths) + len(lengths), dtype=torch.float32)
        *parts, used = flat.split([*lengths, len(lengths)])
        means = {p: part.view(p.tensor.shape) for p, part in zip(gradients, parts)}
        for (p, gradient), flag in zip(gradients.items(), used):
            if gradient.numel():
                means[p].copy_(gradient)
                flag.fill_(1)
        sum_over(self._within, flat.div_(self._node_size))
        if all(gradient.numel() for gradient in gradients.values()):
            return means  # The host need not wait for the flags.
        return {p: mean for (p, mean), flag in zip(means.items(), used.tolist()) if flag}


def _exchange(comm: Communicator, held: Momenta, wanted: list[str]) -> tuple[Momenta, int]:
    """Collective. Returns the `wanted` momenta that any rank holds, and the bytes received. One
    with an Inf or a NaN counts as lost."""
    held = {name: momentum for name, momentum in held.items() if momentum.isfinite().all()}
    found, received = {name: held[name] for name in wanted if name in held}, 0
    every = objects_of(comm.group, ([*held], [name for name in wanted if name not in held]))
    holders = [set(names) for names, _ in every]
    for rank, (_, lacking) in enumerate(every):
        by_source: dict[int, list[str]] = {}
        for name in lacking:
            if sources := [r for r, names in enumerate(holders) if name in names]:
                by_source.setdefault(sources[rank % len(sources)], []).append(name)
        with explain_errors():
            for source, name in ((s, name) for s, names in by_source.items() for name in names):
                if comm.rank == source:
                    comm.send_state(as_bytes(held[name].cpu()), rank)
                elif comm.rank == rank:
                    found[name] = comm.receive_state(source).view(torch.float32)
                    received += found[name].nbytes
    return found, received
