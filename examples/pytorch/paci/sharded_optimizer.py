# SPDX-License-Identifier: Apache-2.0
"""Data parallelism for optimizers that update whole matrices. This file needs only torch.

Each tensor has one owner among the replicas, as in ZeRO-1. The owner receives the mean gradient,
runs the optimizer and broadcasts the weights. The replicas thus share the state and the algebra,
and stay bitwise equal even where their devices round a QR differently. The sync is dense: a step
sends about the bytes of an all-reduce of the gradients.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

Group = dict[str, Any]
_TORCH_ADAMS = torch.optim.Adam, torch.optim.AdamW


class ShardedOptimizer:
    """Collective over `replicas`, which hold the same module. Replaces DDP and clipping.

    `groups` are parameter groups of `module`, on one device. `make(group)` returns the optimizer
    for this rank's part of a group, which may be empty. That is torch's Adam or AdamW, or like
    RotatedAdam it must make its state at once and skip NaN gradients. All replicas start from the
    owners' weights, and follow the first replica's persistent buffers.

    Attributes:
        optimizers: one for each of `groups`, for learning-rate schedulers.
    """

    def __init__(
        self,
        module: nn.Module,
        groups: list[Group],
        make: Callable[[Group], torch.optim.Optimizer],
        replicas: dist.ProcessGroup,
        max_grad_norm: float = math.inf,
    ) -> None:
        if not max_grad_norm > 0:
            raise ValueError(f"max_grad_norm is {max_grad_norm}, expected a positive number")
        self._module, self._replicas, self._max_norm = module, replicas, max_grad_norm
        if not isinstance(groups, list) or not all(isinstance(group, dict) for group in groups):
            raise TypeError("groups must be a list of parameter groups, as from parameter_groups")
        groups = [{**group, "params": [*group["params"]]} for group in groups]
        params = [p for group in groups for p in group["params"]]
        self._names = {p: name for name, p in module.named_parameters()}
        if not params or not all(p in self._names for p in params):
            raise ValueError("groups must have parameters, and only those of module")
        layouts: list[object] = [None] * dist.get_world_size(replicas)
        layout = [(self._names[p], p.shape, p.dtype, p.requires_grad) for p in params]
        dist.all_gather_object(layouts, layout, replicas)
        if any(other != layout for other in layouts):
            raise ValueError("the ranks of replicas have different parameters; are they one stage?")
        self._buffers = sorted(dict(module.named_buffers()).keys() & module.state_dict().keys())
        self._device = params[0].device
        self._shards: list[list[Tensor]] = [[] for _ in layouts]
        for p in sorted(params, key=lambda p: (not p.requires_grad, -p.numel())):
            min(self._shards, key=lambda shard: sum(each.numel() for each in shard)).append(p)
        own = set(self._shards[dist.get_rank(replicas)])
        parts = ({**group, "params": [p for p in group["params"] if p in own]} for group in groups)
        self.optimizers = [_checked(make(part), part["params"]) for part in parts]
        self._broadcast(self._shards)

    @property
    def param_groups(self) -> list[Group]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._module.zero_grad(set_to_none)

    def step(self) -> None:
        """Collective. A missing gradient counts as 0. If one is not finite, all optimizers get NaN.
        On a GPU the current stream waits for the collectives. The host waits only for torch's Adam
        and AdamW, which cannot skip such a step themselves."""
        shards = [[p for p in shard if p.requires_grad] for shard in self._shards]
        rank = dist.get_rank(self._replicas)
        sums = [
            self._flat([torch.zeros_like(p) if p.grad is None else p.grad for p in shard])
            for shard in shards
        ]
        for owner, flat in enumerate(sums):
            dist.reduce(flat, group=self._replicas, group_dst=owner)
        mean = sums[rank].float().div_(len(shards))
        square = mean.square().sum()
        dist.all_reduce(square, group=self._replicas)
        factor = (self._max_norm / square.sqrt()).clamp(max=1)
        mean.mul_(factor.where(square.isfinite(), math.nan))
        for optimizer in self.optimizers:
            optimizer.zero_grad()  # a frozen tensor's old gradient would move it on its owner alone
        for p, gradient in zip(shards[rank], _views(mean, shards[rank])):
            p.grad = gradient.to(p.dtype)
        for optimizer in self.optimizers:
            if not isinstance(optimizer, _TORCH_ADAMS) or square.isfinite():
                optimizer.step()
        self._broadcast(shards)

    def state_dict(self) -> dict[str, Any]:
        """The groups' options, and this rank's states by parameter name. Through
        torch.distributed.checkpoint, they load on any number of replicas."""
        states = {self._names[p]: s for each in self.optimizers for p, s in each.state.items()}
        options = tuple({k: v for k, v in g.items() if k != "params"} for g in self.param_groups)
        return {"state": states, "options": options}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        states = state_dict["state"]
        if missing := self.state_dict()["state"].keys() - states.keys():
            raise ValueError(f"the state lacks {min(missing)}; each rank saves only its own part")
        if len(state_dict["options"]) != len(self.optimizers):
            raise ValueError("the state has another number of parameter groups")
        for optimizer, options in zip(self.optimizers, state_dict["options"]):
            names = [self._names[p] for p in optimizer.param_groups[0]["params"]]
            own = {name: states[name] for name in names if name in states}
            group = {**options, "params": names}
            optimizer.load_state_dict({"state": own, "param_groups": [group]})

    def _broadcast(self, shards: list[list[Tensor]]) -> None:
        for owner, shard in enumerate(shards):
            flat = self._flat(shard)
            dist.broadcast(flat, group=self._replicas, group_src=owner)
            for p, weights in zip(shard, _views(flat, shard)):
                p.detach().copy_(weights)
        for name in self._buffers:  # .data hides the write from the passes in flight
            dist.broadcast(self._module.get_buffer(name).data, group=self._replicas, group_src=0)

    def _flat(self, tensors: list[Tensor]) -> Tensor:
        parts = [each.detach().to_dense().flatten() for each in tensors]
        return torch.cat(parts) if parts else torch.zeros(0, device=self._device)


def _checked(optimizer: torch.optim.Optimizer, params: list[Tensor]) -> torch.optim.Optimizer:
    if [set(group["params"]) for group in optimizer.param_groups] != [set(params)]:
        raise ValueError("make(group) must return an optimizer of that one group")
    if isinstance(optimizer, _TORCH_ADAMS) and not optimizer.state:
        _start_adam(optimizer)
    if any(p.requires_grad and p.numel() and p not in optimizer.state for p in params):
        raise TypeError(
            f"a new {type(optimizer).__name__} has no state that a checkpoint could load into; "
            "make that in its constructor, and skip steps with NaN gradients"
        )
    return optimizer


def _start_adam(optimizer: torch.optim.Optimizer) -> None:
    """Gives torch's Adam the state of step 0. Loading puts the step counts on their device."""
    (group,), saved = optimizer.param_groups, optimizer.state_dict()
    moments = ["exp_avg", "exp_avg_sq", *(["max_exp_avg_sq"] if group["amsgrad"] else [])]
    saved["state"] = {
        i: {"step": torch.tensor(0.0), **{name: torch.zeros_like(p) for name in moments}}
        for i, p in enumerate(group["params"])
        if p.requires_grad
    }
    optimizer.load_state_dict(saved)


def _views(flat: Tensor, like: list[Tensor]) -> list[Tensor]:
    return [part.view_as(p) for part, p in zip(flat.split([p.numel() for p in like]), like)]
