# SPDX-License-Identifier: Apache-2.0
"""The dense update of rank-local parameters, each with its own rank's gradient."""

from collections.abc import Sequence

import torch
from torch.optim.adamw import adamw

from .._comm.collectives import sum_over
from .._comm.communicator import Communicator
from .._model.groups import Settings
from .._model.parameters import Parameter
from .._model.rank_local import RankLocal
from .._model.storage import OFFLOADING, expect_gradient, expect_like

State = dict[str, torch.Tensor]


class LocalOptimizer:
    """Dense AdamW or AdamS for the parameters that are not synced between ranks. The clip factor
    and the skip flag are passed as tensors, so the host never waits for the device.

    Attributes:
        parameters: equally many on all ranks; their names and shapes may differ.
        rank_local: identifies all rank-local tensors of the model, including buffers.
        state: per parameter, torch.optim.AdamW's entries in float32. AdamS has no "exp_avg_sq".
            16-bit weights add "weight_residual", the master weights minus the model's.
    """

    def __init__(
        self, parameters: list[Parameter], rank_local: RankLocal, rule: str, replicas: Communicator
    ) -> None:
        self.parameters, self.rank_local, self.replicas = parameters, rank_local, replicas
        self._keeps_second_moment = rule == "adamw"
        self.state = {p: self._zero_state(p.tensor) for p in parameters}
        self._packed = {p: p.packed() for p in parameters}

    def _zero_state(self, tensor: torch.Tensor) -> State:
        names = ["exp_avg"]
        names += ["exp_avg_sq"] if self._keeps_second_moment else []
        names += ["weight_residual"] if tensor.dtype != torch.float32 else []
        state = {name: tensor.new_zeros(tensor.shape, dtype=torch.float32) for name in names}
        return {"step": tensor.new_zeros((), dtype=torch.float32), **state}

    def with_gradient(self) -> list[Parameter]:
        return [p for p in self.parameters if p.listed and p.tensor.grad is not None]

    def expect_unchanged(self) -> None:
        """Raises RuntimeError unless step() can use the parameters that have a gradient."""
        device = self.replicas.memory.device
        for p in self.with_gradient():
            expect_like(p.tensor, self._packed[p], f"parameter '{p.name}'")
            if p.tensor.device != device:
                raise RuntimeError(
                    f"scape: the rank-local parameter '{p.name}' is on {p.tensor.device} and its "
                    f"state on {device}. {OFFLOADING}"
                )
        self.expect_gradients()

    def expect_gradients(self) -> None:
        for p in self.with_gradient():
            expect_gradient(p.tensor.grad, self._packed[p].shape, f"parameter '{p.name}'")

    def own_square(self) -> torch.Tensor:
        """The squared norm of this rank's gradients, as one float64."""
        self.expect_gradients()
        gradients = (p.tensor.grad.to_dense() for p in self.with_gradient())
        device = self.replicas.memory.device
        norms = [torch.linalg.vector_norm(g, dtype=torch.float32).to(device) for g in gradients]
        if not norms:
            return self.replicas.memory.new_zeros(1, dtype=torch.float64)
        return torch.stack(norms).double().square().sum(0, keepdim=True)

    def square(self, scale: torch.Tensor | None) -> torch.Tensor:
        """Collective. Sums own_square() over the ranks, and removes the loss scale `scale`."""
        square = self.own_square()
        self.replicas.received += 2 * square.nbytes
        sum_over(self.replicas.group, square)
        return square if scale is None else square / scale / scale

    def step(
        self, groups: Sequence[Settings], factor: torch.Tensor | None, nonfinite: torch.Tensor
    ) -> None:
        """Multiplies the gradients by `factor`, and changes nothing if `nonfinite` is not 0."""
        skip = (nonfinite[0] != 0).float()
        for p in self.with_gradient():
            settings, state = groups[p.group], self.state[p]
            first = state["exp_avg"]
            gradient = torch.empty_like(first).copy_(p.tensor.grad.to_dense())
            if factor is not None:
                gradient.mul_(factor)
            weights, residual = p.tensor.detach(), state.get("weight_residual")
            master = (weights if residual is None else weights + residual).contiguous()
            # AdamS is AdamW with the square of the first moment in the place of the second.
            second = state["exp_avg_sq"] if self._keeps_second_moment else first.square()
            adamw(
                [master],
                [gradient],
                [first],
                [second],
                [],
                [state["step"]],
                fused=True,
                found_inf=skip,
                amsgrad=False,
                beta1=settings.beta1,
                beta2=settings.beta2,
                lr=settings.lr,
                weight_decay=settings.weight_decay,
                eps=settings.eps,
                maximize=settings.maximize,
            )
            if master.data_ptr() != weights.data_ptr():
                weights.copy_(master)
            if residual is not None:
                torch.sub(master, weights, out=residual)
            torch.autograd.graph.increment_version(p.tensor)

    def load(self, p: Parameter, saved: State) -> None:
        """Loads the state of parameter `p`. Entries that `saved` lacks are reset to zero."""
        for name, tensor in self.state[p].items():
            tensor.copy_(torch.as_tensor(saved.get(name, 0)))

    def nbytes(self) -> int:
        return sum(int(t.nbytes) for state in self.state.values() for t in state.values())
