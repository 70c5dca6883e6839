# SPDX-License-Identifier: Apache-2.0
"""Averages the gradients of a script's second, ordinary optimizer with a dense all-reduce."""

import torch

from .._comm.collectives import sum_over
from .._comm.communicator import Communicator
from .._comm.topology import Ranks
from .._model.parallel import mesh_groups, placed_like, split_ranks
from .._model.parameters import local
from .._model.storage import OFFLOADING, expect_gradient, expect_present, has_backend
from .._torch.internals import plain_name
from .._watch.gradient_watch import GradientWatch


def named_parameters(
    optimizer: torch.optim.Optimizer, model: torch.nn.Module | None
) -> dict[torch.Tensor, str]:
    """Maps each of the optimizer's parameters to its description in error messages."""
    names = {} if model is None else {p: name for name, p in model.named_parameters()}
    return {
        p: f"parameter '{plain_name(names.get(p, f'{g}.{i}'))}' of the second optimizer"
        for g, group in enumerate(optimizer.param_groups)
        for i, p in enumerate(group["params"])
    }


class SecondOptimizer:
    """Averages the gradients of an optimizer that was passed to average_gradients().

    Normally this happens just before that optimizer's step. Clipping and loss scaling need the
    averages sooner, so scape's step then computes them, provided that it is called first.

    If a gradient is not finite or scape has just skipped its step, the gradients are set to None,
    so that the second optimizer skips too.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        replicas: Communicator,
        own: set[torch.Tensor],
        divide_factor: float,
        model: torch.nn.Module | None,
    ) -> None:
        """Gradients are summed over the ranks and divided by `divide_factor`, except for those of
        the rank-local parameters in `own`. `model` supplies the parameters' names."""
        self._divide_factor, self._model = divide_factor, model
        self.optimizer, self._replicas, self._own = optimizer, replicas, own
        self.batch_divisor = 1.0  # The Shares.divisor that its gradients have yet to get.
        self._names: dict[torch.Tensor, str] = {}
        self._watch = GradientWatch(optimizer)
        self._skip = replicas.memory.new_zeros(1, dtype=torch.float64)
        self._follows = True  # whether scape's step has always come first
        self._stepped = self._averaged = False
        optimizer.register_step_pre_hook(self._before_its_step)

    def parameters(self) -> list[torch.Tensor]:
        return [*dict.fromkeys(p for group in self.optimizer.param_groups for p in group["params"])]

    def expect_usable(self) -> None:
        """Raises RuntimeError unless the parameters that have a gradient can be stepped."""
        device = self._replicas.memory.device
        # Only torch's optimizers need the weights in memory. Another library's may offload them.
        needs_weights = type(self.optimizer).__module__.startswith("torch.optim.")
        for p in self.parameters():
            if (gradient := p.grad) is None:
                continue
            name = self._names.get(p) or self._learn_names()[p]
            if needs_weights:
                expect_present(p, name)
            expect_gradient(gradient, p.shape if needs_weights else gradient.shape, name)
            if gradient.device == device or p in self._own:
                continue
            if not has_backend(self._replicas.group, gradient):
                raise RuntimeError(
                    f"scape: the gradient of {name} is on {gradient.device}, for which the process "
                    f"group has no backend. {OFFLOADING}"
                )

    def _learn_names(self) -> dict[torch.Tensor, str]:
        self._names = named_parameters(self.optimizer, self._model)
        return self._names

    def join_step(self, needed: bool) -> bool:
        """Called by each of scape's steps. Returns whether it has averaged the gradients."""
        self._stepped = True
        self._averaged = needed and self._follows
        if self._averaged:
            self._average()
        return self._averaged

    def note_step(self, nonfinite: torch.Tensor) -> None:
        """`nonfinite` is nonzero if scape's step is skipped."""
        if self._follows:
            self._skip.copy_(nonfinite)
        # Backward passes from now on are no micro-batches of that step.
        if self._averaged:
            self.batch_divisor = 1.0
        self.rescale_to(1.0)
        self._watch.mark(self._forget_step)

    def rescale_to(self, batch_divisor: float) -> None:
        """Changes the divisor, and scales the gradients so far to keep their weight in the step."""
        if batch_divisor != self.batch_divisor:
            with torch.no_grad():
                self.scale(batch_divisor / self.batch_divisor)
            self.batch_divisor = batch_divisor

    def _forget_step(self, _: bool) -> None:
        """Forgets scape's last step, because the gradients have changed since then."""
        self._stepped = self._averaged = False
        self._skip.zero_()

    def squares(self, scale: torch.Tensor | None) -> dict[tuple[Ranks, ...], torch.Tensor]:
        """Returns the squared gradient norms, keyed by sharding, without the loss scale `scale`.
        Collective if there are rank-local parameters, whose squares are summed over the ranks."""
        found = self._squares([p for p in self.parameters() if p not in self._own])
        own = self._squares([p for p in self.parameters() if p in self._own])
        for split, square in own.items():
            sum_over(self._replicas.group, square)
            found[split] = square + found.get(split, 0)
        return found if scale is None else {key: x / scale / scale for key, x in found.items()}

    def _squares(self, parameters: list[torch.Tensor]) -> dict[tuple[Ranks, ...], torch.Tensor]:
        found: dict[tuple[Ranks, ...], torch.Tensor] = {}
        for p in parameters:
            if (split := split_ranks(p)) not in found:
                found[split] = torch.zeros_like(self._skip)
            if p.grad is not None:
                norm = torch.linalg.vector_norm(local(p.grad).to_dense(), dtype=torch.float32)
                found[split] += norm.double().square()
        return found

    def scale(self, factor: torch.Tensor | float) -> None:
        for p in self.parameters():
            if p.grad is not None:
                local(p.grad).mul_(factor)

    def _before_its_step(self, *_: object) -> None:
        self.expect_usable()
        self._watch.check()
        self._watch.release()
        self._follows &= self._stepped
        with torch.no_grad():
            if not self._averaged:
                self._average()
                self._check_finite()
            if self._skip.item() != 0:
                self.optimizer.zero_grad(set_to_none=True)
            self._skip.zero_()
        self._stepped = self._averaged = False
        self.batch_divisor = 1.0

    def _check_finite(self) -> None:
        for square in self.squares(None).values():
            self._skip += ~square.isfinite()
        split = (group for p in self.parameters() for group in mesh_groups(p, replicated=False))
        for group in dict.fromkeys(split):
            sum_over(group, self._skip)

    def _average(self) -> None:
        comm, parameters = self._replicas, [p for p in self.parameters() if p not in self._own]
        for p in self._own if self.batch_divisor != 1 else ():
            if p.grad is not None:
                local(p.grad).div_(self.batch_divisor)
        if not parameters:
            return
        if any(p.grad is not None and p.grad.is_sparse for p in parameters):
            raise RuntimeError("scape: average_gradients cannot average sparse gradients")
        used = comm.memory.new_tensor([p.grad is not None for p in parameters])
        comm.any_rank(used)
        comm.wait()
        by_type: dict[torch.dtype, list[torch.Tensor]] = {}
        for i, p in enumerate(parameters):
            if p.grad is None and not (p.requires_grad and used[i]):
                continue
            p.grad = torch.zeros_like(p) if p.grad is None else placed_like(p.grad, p)
            by_type.setdefault(p.grad.dtype, []).append(local(p.grad))
        for gradients in by_type.values():
            flat = torch.cat([gradient.flatten() for gradient in gradients])
            flat.div_(self._divide_factor * self.batch_divisor)
            comm.received += 2 * flat.nbytes * (comm.size - 1) // comm.size
            sum_over(comm.group, flat)
            for gradient, mean in zip(gradients, flat.split([g.numel() for g in gradients])):
                gradient.copy_(mean.view_as(gradient))
