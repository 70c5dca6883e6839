# SPDX-License-Identifier: Apache-2.0
from __future__ import annotations

import copy
import warnings
from collections import OrderedDict
from numbers import Integral
from typing import Any, Callable, Iterable

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from . import _core, topology
from .communicator import Communicator, expect_agreement, expect_backend, explain_errors
from .engine import Engine, Validated
from .node import ALIGNMENT, Node
from .parameters import FlatParameters, check_options, local, trained
from .resize import extend_default_planner


class Part(dict):
    """One rank's part of the state. Files often hold rank 0's alone."""

    def __reduce__(self) -> tuple[Any, ...]:
        warnings.warn(
            "scape: this is one rank's part of the optimizer's state; if other ranks do not save "
            "theirs too, call consolidate_state_dict() before state_dict()",
            stacklevel=2,
        )
        return OrderedDict, (), None, None, iter(self.items())

    def __deepcopy__(self, memo: dict[int, Any]) -> Part:
        return Part({key: copy.deepcopy(value, memo) for key, value in self.items()})


class SparseOptimizer(torch.optim.Optimizer):
    """In place of DistributedDataParallel and an optimizer: the model is not wrapped, `backward`
    sends nothing, and `step` takes every rank's own gradient and leaves equal weights on all.

    Every rank makes one with the same arguments, after `init_process_group`. All then have the
    weights of rank 0.

    Args:
        params: as for torch.optim; float32. Groups may have their own `lr` and `weight_decay`, and
            schedulers may change them, alike on all ranks: one that follows the loss needs the mean
            over the ranks. What needs no gradient by now is left alone.
        lr: learning rate; that of the dense optimizer is right.
        betas: decay of the running means of gradient and squared gradient. torch.optim has 0.999 for
            the second by default.
        eps: added to the root.
        weight_decay: decoupled.
        density: share of the parameters that are sent in a step; 1 is the dense optimizer. Tensors
            of one dimension are always sent.
        ramp_steps: steps in which the density falls from 1: a quarter of the run, half of it for a
            density of 1 %. Has to be given where the density is below 1.
        max_grad_norm: clips the norm of the ranks' mean gradient, as `clip_grad_norm_` does behind
            DistributedDataParallel. Below a density of 1 it is the norm of what is sent, about half.
        wire: "float4", "float8", "bfloat16" or "float32", for every value sent. What rounding
            leaves out is sent later.
        process_group: the ranks that each have a copy of the model; all by default. Where it is
            split too, as by FSDP2, the ranks with the same part.
        model: give it, and its buffers and its parameters that are not trained here become those of
            rank 0 too, and errors and saved states name the parameters: give it always or never.
        block_length: 8 or 16 selects runs of so many neighbouring parameters (block top-k), which
            makes the step faster and the mask smaller, at some cost in loss. 1 selects singly.
        ranks_per_node: above 1, hierarchical sync: so many consecutive ranks average their
            gradients densely, and each syncs one slice of the model sparsely with the other nodes.
            "auto" counts the ranks of each node. All nodes must have equally many. Not with FSDP2,
            nor with a process_group of only some ranks.
        overlap_masks: whether the next mask's all-gather may still run when `step` returns. NCCL
            can deadlock if another group is used meanwhile, so by default it may only where the
            optimizer uses the default group alone. Results do not depend on it.
    """

    _rule: str
    _step_supports_amp_scaling = True  # GradScaler calls step() whatever it finds

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        density: float = 0.1,
        ramp_steps: int | None = None,
        max_grad_norm: float | None = None,
        wire: str = "float4",
        process_group: dist.ProcessGroup | None = None,
        model: torch.nn.Module | None = None,
        block_length: int = 1,
        ranks_per_node: int | str = 1,
        overlap_masks: bool | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("scape: call torch.distributed.init_process_group first")
        options = {
            "rule": self._rule,
            "density": density,
            "ramp_steps": -1 if ramp_steps is None else ramp_steps,
            "beta1": betas[0],
            "beta2": betas[1],
            "epsilon": eps,
            "max_norm": max_grad_norm or 0.0,
            "wire": str(wire),
            "block_length": block_length,
        }
        facts = [*options.items(), ("ranks_per_node", ranks_per_node)]
        error = None
        try:
            if not 0 < density <= 1:
                raise ValueError(f"density is {density}, expected more than 0 and at most 1")
            if not isinstance(options["ramp_steps"], Integral):
                raise TypeError(f"ramp_steps is {ramp_steps}, expected a whole number")
            if not isinstance(block_length, Integral) or block_length not in (1, 8, 16):
                raise ValueError(f"block_length is {block_length!r}, expected 1, 8 or 16")
            if isinstance(model, DistributedDataParallel):
                raise ValueError("model is a DistributedDataParallel; hand over its module")
            super().__init__(params, {"lr": lr, "weight_decay": weight_decay})
            for g, group in enumerate(self.param_groups):
                facts += [(f"{option} of group {g}", group[option]) for option in self.defaults]
            parameters = trained(self.param_groups, model)
            expect_backend(process_group, parameters[0].tensor.device)
            topology.check_request(ranks_per_node, process_group, bool(parameters[0].split_over()))
            in_flat = {p.tensor for p in parameters}
            others = [] if model is None else [*model.parameters(), *model.buffers()]
            others = [tensor for tensor in others if tensor not in in_flat]
            part = [dist.get_rank(group) for group in parameters[0].split_over()]
            facts.append(("part of the model, which all of a process_group need to share", part))
            facts += [(f"parameter '{p.name}'", tuple(p.tensor.shape)) for p in parameters]
            facts += [("buffer or other parameter", tuple(tensor.shape)) for tensor in others]
        except (TypeError, ValueError) as e:
            error = e
        expect_agreement([process_group], facts, error)

        device = parameters[0].tensor.device
        self._replicas = Communicator(process_group, parameters[0].split_over(), device)
        self._ranks_per_node = topology.node_size(ranks_per_node, process_group)
        self._node: Node | None = None
        if self._ranks_per_node == 1:
            self._flat = FlatParameters(parameters)
            self._comm = self._replicas
        else:
            within, between = topology.subgroups(process_group, self._ranks_per_node, device)
            self._flat = FlatParameters(parameters, ALIGNMENT * self._ranks_per_node)
            self._node = Node(within, self._flat)
            self._comm = Communicator(between, [within], device)
        one_group = self._comm.group in (None, dist.group.WORLD) and not self._comm.model_parallel
        self._overlap_masks = one_group if overlap_masks is None else overlap_masks
        self._start_engine(options)
        extend_default_planner()
        self._replicas.broadcast(self._flat.weights)
        for tensor in others:
            self._replicas.broadcast(local(tensor))
        self._flat.spread_weights()
        self._all_states: dict[str, Any] | None = None
        self.state["scape"] = {}  # torch's get_state_dict takes a step where there is no state
        every = (p for group in self.param_groups for p in group["params"])
        self._frozen = [p for p in every if p not in in_flat]

    def _start_engine(self, options: dict[str, Any]) -> None:
        parameters = self._flat.parameters
        self._lengths = self._node.lengths if self._node else [p.length for p in parameters]
        tensors = [
            _core.Tensor(p.saved_name, length, p.tensor.dim() > 1)
            for p, length in zip(parameters, self._lengths)
        ]
        error = None
        try:
            self._engine = Engine(self._comm, tensors, options)
        except (RuntimeError, ValueError) as e:
            if not self._node:
                raise
            error = e
        if self._node:  # options can be valid for some slices only
            expect_agreement([self._replicas.group], [], error)

    def __getstate__(self) -> dict[str, Any]:
        raise TypeError("scape: an optimizer cannot be copied or pickled; use state_dict()")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if hasattr(self, "_engine"):
            raise RuntimeError("scape: parameters cannot be added; make a new optimizer with them")
        super().add_param_group(param_group)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Every rank calls it. All skip the step if one has an Inf or a NaN in its gradient. A
        parameter without a gradient on any rank stays as it is, but for changes that were not sent
        yet."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._take_step()
        return loss

    @torch.compiler.disable  # compiled, it would lose the self of _core's methods
    @torch.no_grad()
    def _take_step(self) -> None:
        if any(p.requires_grad for p in self._frozen):
            raise RuntimeError(
                "scape: a parameter needs a gradient that needed none when the optimizer was made; "
                "make a new optimizer after unfreezing parameters"
            )
        for group in self.param_groups:
            check_options(group)
        self._flat.expect_float32()
        flat, comm, node, engine = self._flat, self._comm, self._node, self._engine
        stream = engine.stream()
        comm.received = 0
        self._all_states = None
        used = flat.collect_gradient()
        flat.collect_weights()
        scale = getattr(self, "grad_scale", None)
        if scale is not None:
            flat.gradient.div_(scale)

        names = ("lr", "weight_decay")
        groups = [[max(0.0, float(group[name])) for name in names] for group in self.param_groups]
        arguments = engine.arguments
        arguments.copy_(torch.tensor([groups[p.group] for p in flat.parameters]), non_blocking=True)
        flags = torch.tensor(used, dtype=torch.uint8).to(flat.gradient.device, non_blocking=True)
        if node:
            node.reduce_scatter(flags)
        comm.any_rank(flags)
        synced = node or flat
        engine.core.check(synced.weights.data_ptr(), synced.gradient.data_ptr(), stream)
        comm.wait()  # a rank alone did not
        arguments.mul_(flags[:, None])
        comm.add_parts(engine.nonfinite)
        engine.core.reduce(stream)
        comm.add_parts(engine.squared_norm)
        density = engine.core.update(stream)
        if not self._overlap_masks:
            engine.core.wait_for_masks(stream)
        if node:
            node.all_gather(density)
        flat.spread_weights()

    def consolidate_state_dict(self, to: int = 0) -> None:
        """Brings the state of all ranks to rank `to` of the group, whose `state_dict` is then the
        whole one, until the next step. Every rank calls it."""
        comm = self._replicas
        if comm.model_parallel:
            raise RuntimeError(
                "scape: these ranks have different parts of the model, which one file cannot hold; "
                "use torch.distributed.checkpoint"
            )
        if not 0 <= to < comm.size:
            raise ValueError(f"scape: to is {to}, expected a rank from 0 to {comm.size - 1}")
        self._all_states = {}
        own = self._own_state()
        with explain_errors():
            if comm.rank != to:
                comm.send_state(own[str(dist.get_rank())], to)
                return
            states = {"ranks": own["ranks"]}
            for rank in range(comm.size):
                key = str(comm.global_rank(rank))
                states[key] = own[key] if rank == to else comm.receive_state(rank)
        self._all_states = states

    def state_dict(self) -> dict[str, Any]:
        """This rank's part of the state, which is what torch.distributed.checkpoint wants from each
        rank; on one that `consolidate_state_dict` chose, the whole state."""
        groups = super().state_dict()["param_groups"]
        own = dict if self._replicas.size == 1 else Part
        return {"state": self._all_states or own(self._own_state()), "param_groups": groups}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores what `state_dict` gave: this rank's part, or the whole state, which may be of
        another number of ranks with the same `ranks_per_node`. Every rank calls it; load the model's
        weights too. Where one rank cannot load its part, all raise ValueError and go on as they
        were."""
        comm, groups = self._replicas, self.param_groups
        self._all_states, step, error = None, None, None
        try:
            state = (state_dict or {}).get("state", {})
            if "ranks" not in state or "param_groups" not in state_dict:
                raise ValueError("this is not a state of scape's optimizers")
            step, restore = self._read(state)
            super().load_state_dict(
                {"state": self.state, "param_groups": state_dict["param_groups"]}
            )
        except Exception as e:  # the others are to hear of it, whatever it is
            error = e
        facts = [("the step of the state", step)]
        try:
            expect_agreement([comm.group, *comm.model_parallel], facts, error)
        except Exception:  # also where a rank is gone
            self.param_groups = groups
            raise
        restore()

    def _read(self, state: dict[str, Any]) -> Validated:
        """Chooses the parts that this rank needs, and validates them."""
        comm, saved = self._replicas, state["ranks"]
        nodes, per_node = saved if isinstance(saved, (tuple, list)) else (saved, 1)
        if per_node != self._ranks_per_node:
            raise ValueError(
                f"the state was saved with ranks_per_node={per_node} and this optimizer has "
                f"{self._ranks_per_node}; use the saved value, or go on with the weights and a new "
                "optimizer"
            )
        ranks = nodes * per_node
        parts = {rank: part.cpu() for rank, part in state.items() if rank != "ranks"}
        own = parts.get(str(dist.get_rank()))
        if ranks == comm.size and own is not None:
            return self._engine.read_own(own)
        if comm.model_parallel:
            raise ValueError(
                f"the state has the parts of ranks {[*parts]}, and a model that is split over "
                "ranks needs each rank's own; start as many ranks as saved it"
            )
        if ranks != len(parts):
            raise ValueError(
                f"the state has only the parts of ranks {[*parts]} of {ranks}; call "
                "consolidate_state_dict before state_dict, or load with scape.LoadPlanner; where "
                "the others are lost, go on with the weights and a new optimizer"
            )
        ordered = [parts[rank] for rank in sorted(parts, key=int)]
        if ranks == comm.size:  # saved by a group of other ranks
            return self._engine.read_own(ordered[comm.rank])
        return self._engine.read_all(ordered[comm.rank % per_node :: per_node])

    def _own_state(self) -> dict[str, Any]:
        # The topology shares one key, as torch.distributed.checkpoint refuses files that lack one.
        ranks = (self._comm.size, self._ranks_per_node) if self._node else self._comm.size
        return {"ranks": ranks, str(dist.get_rank()): self._engine.core.save(self._engine.stream())}

    def _any_rank(self, found: dict[torch.device, torch.Tensor]) -> None:
        """For GradScaler: a flag that is set on one rank is set on all then."""
        device = self._flat.weights.device
        flag = found.setdefault(device, torch.zeros((), device=device))
        self._comm.any_rank(flag)
        self._comm.wait()
        self._comm.add_parts(flag)

    def report(self) -> dict[str, float]:
        """Of the last step, for any logger: its number from 0, the share of the parameters that was
        sent, the bytes that this rank received, whether it was skipped and how many were so far, the
        norm of the mean gradient (0 if skipped or without max_grad_norm), and milliseconds by phase.
        On GPUs it waits for the step, and the times are those of enqueuing it.

        With `ranks_per_node`, "bytes" came from other nodes, and "node_bytes" and "node_ms" are of
        the dense collectives within the node."""
        report = {**self._engine.core.report(self._engine.stream()), "bytes": self._comm.received}
        return {**report, **self._node.report()} if self._node else report

    def memory(self) -> dict[str, int]:
        """Bytes on this rank, besides weights and gradients."""
        state, residual = self._engine.core.state_bytes, 4 * sum(self._lengths)
        scratch = self._comm.memory.nbytes - state + self._comm.staging.nbytes
        if self._node:
            scratch += self._node.gradient.nbytes
        return {"residual": residual, "shard": state - residual, "scratch": scratch}


class SparseAdamW(SparseOptimizer):
    __doc__ = f"AdamW (arXiv 1711.05101). {SparseOptimizer.__doc__}"
    _rule = "adamw"


class SparseAdamS(SparseOptimizer):
    __doc__ = f"AdamS (arXiv 2505.16363). {SparseOptimizer.__doc__}"
    _rule = "adams"
