# SPDX-License-Identifier: Apache-2.0
"""Adam in the eigenbasis of each matrix's gradients (basis rotation, arXiv 2602.03515), which
tolerates the stale gradients of an asynchronous pipeline. This file needs only torch; see
docs/examples/rotation.md.

With the gradient G and the orthogonal bases U and V, a step is

    L = b2 L + (1 - b2) G G^T           for the "2nd" variants; the "1st" take L = M M^T
    U = QR(L U)                         in a refresh; V likewise, from G^T G or M^T M
    m, v = Adam's moments of U^T G V    where M = U m V^T is the momentum of G
    W = (1 - lr wd) W - lr U (m / (sqrt(v) + eps)) V^T

This is scape::rotated_adam with refresh_order::before_update. That class stores M, and this one m,
which saves one of three rotations per step.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from numbers import Integral, Real
from typing import Any

import torch
from torch import Tensor, nn

VARIANTS = ("2nd-bilateral", "2nd-unilateral", "1st-bilateral", "1st-unilateral")

_LARGEST_NORM = 2.0**63  # of a gradient whose square is still finite in float32
_BATCH_ELEMENTS = 2**24  # bounds the temporary memory
_CPU_BATCH_ELEMENTS = 2**17  # keeps a batch in the cache

_Group = dict[str, Any]
_State = dict[str, Tensor]


class RotatedAdam(torch.optim.Optimizer):  # type: ignore[misc]
    """AdamW with basis rotation. A parameter group may override each option.

    Args:
        params: plain floating-point tensors, or groups such as those of `parameter_groups`.
            A tensor of more than two dimensions is a matrix of `shape[0]` rows.
        lr, betas, eps, weight_decay: as for AdamW. `betas[1]` also averages the covariances.
        variant: one of VARIANTS. The unilateral ones rotate only a matrix's shorter side.
        refresh_interval: steps between refreshes of the bases; 0 keeps the first ones.
        dimension_limit: longer sides are not rotated. With 0, and for vectors, this is AdamW.

    All algebra runs on the parameters' device and its current stream. Only the first step and the
    refreshes may wait for it. A tensor skips a step in which its gradient is None or not finite.
    16-bit weights get a float32 state, which includes their rounding error.

    Raises:
        ValueError: for an invalid option, or a state that does not fit its parameter and options.
        TypeError: for a complex or distributed tensor.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        variant: str = "2nd-bilateral",
        refresh_interval: int = 10,
        dimension_limit: int = 10_000,
    ) -> None:
        adamw = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        limits = {"refresh_interval": refresh_interval, "dimension_limit": dimension_limit}
        self._layout: object = None  # what the batches were made for
        super().__init__(params, {**adamw, "variant": variant, **limits})

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._layout = None

    def add_param_group(self, param_group: _Group) -> None:
        """Also makes the state, since torch.distributed.checkpoint loads into existing tensors."""
        _check_options({**self.defaults, **param_group})
        super().add_param_group(param_group)
        group = self.param_groups.pop()  # it stays out if a tensor is refused
        self.state.update({p: _new_state(p, group, p.device) for p in _trained(group)})
        self.param_groups.append(group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keeps the state's precision, which torch would lower to that of the weights."""
        loaded = {}
        for group, saved in zip(self.param_groups, state_dict["param_groups"]):
            if "variant" not in saved:
                raise ValueError("this is not a state of RotatedAdam")
            for p, key in zip(group["params"], saved["params"]):
                if state := state_dict["state"].get(key):
                    loaded[p] = {k: v.clone() for k, v in _placed(state, p, saved).items()}
        super().load_state_dict({**state_dict, "state": {}})
        self.state.update(loaded)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.enable_grad():
            loss = closure() if closure else None
        layout: list[object] = []
        for group in self.param_groups:
            _check_options(group)
            tensors = [(id(p), p.device, p.dtype) for p in _trained(group)]
            layout.append((group["variant"], group["dimension_limit"], tensors))
        if layout != self._layout:
            self._layout, self._batches = None, []  # frees the old stacks as new ones are made
            self._batches = [self._make_batches(group) for group in self.param_groups]
            self._layout = layout
        for group, batches in zip(self.param_groups, self._batches):
            for batch in batches:
                with torch.no_grad(), torch.autocast(batch.params[0].device.type, enabled=False):
                    batch.step(group)
        return loss

    def _make_batches(self, group: _Group) -> list[_Batch]:
        alike, batches = defaultdict(list), []
        for p in _trained(group):
            self.state[p] = _placed(self.state[p] or _new_state(p, group, p.device), p, group)
            alike[p.shape, p.dtype, p.device, int(self.state[p]["step"])].append(p)
        for params in alike.values():
            elements = _CPU_BATCH_ELEMENTS if params[0].is_cpu else _BATCH_ELEMENTS
            size = max(1, elements // params[0].numel())
            for start in range(0, len(params), size):
                part = params[start : start + size]
                batches.append(_Batch(part, [self.state[p] for p in part]))
        return batches


def parameter_groups(model: nn.Module, plain: Iterable[Tensor] = ()) -> list[_Group]:
    """Two groups: the matrices to rotate, and the rest under AdamW. The rest are vectors,
    embeddings, and the tensors in `plain`, such as those of the output layer."""
    tables = (m for m in model.modules() if isinstance(m, (nn.Embedding, nn.EmbeddingBag)))
    vectors = (p for p in model.parameters() if p.dim() < 2)
    rest = {*plain, *vectors, *(p for table in tables for p in table.parameters())}
    if not rest <= {*model.parameters()}:
        raise ValueError("plain must list parameters of the model, such as head.parameters()")
    return [
        {"params": [p for p in model.parameters() if p not in rest]},
        {"params": [p for p in model.parameters() if p in rest], "dimension_limit": 0},
    ]


def refresh_intervals(delays: Sequence[int], interval: int = 10) -> list[int]:
    """Each stage's `refresh_interval`, as in scape::refresh_budget::stage_aware. The stages share
    the refreshes of a uniform `interval` in proportion to their gradients' `delays` in steps."""
    if interval < 1 or min(delays, default=0) < 0:
        raise ValueError("expected an interval of at least 1, and no negative delay")
    if not any(delays):
        return [interval] * len(delays)
    mean = sum(delays) / len(delays)
    return [max(1, int(interval * mean / delay + 0.5)) if delay else 0 for delay in delays]


class _Batch:
    """Parameters of one shape. Their states become views of stacked tensors."""

    def __init__(self, params: list[Tensor], states: list[_State]) -> None:
        self.params = params
        self.state = {key: torch.stack([each[key] for each in states]) for key in states[0]}
        self.sides = [side for side in ("left", "right") if side in self.state]
        for i, each in enumerate(states):
            each.update({key: stack[i] for key, stack in self.state.items()})

    def step(self, group: _Group) -> None:
        if all(p.grad is None for p in self.params):
            return
        state, (beta1, beta2), interval = self.state, group["betas"], group["refresh_interval"]
        m, v = state["exp_avg"], state["exp_avg_sq"]
        g = self._stack(
            torch.full_like(p, math.nan) if p.grad is None else p.grad.to_dense()
            for p in self.params
        )
        # A factor of 0 skips a matrix, so that the host need not wait for the norms.
        used = (torch.linalg.vector_norm(g, dim=(1, 2), keepdim=True) <= _LARGEST_NORM).to(g.dtype)
        g.nan_to_num_().mul_(used)
        keep2 = 1 - (1 - beta2) * used

        for side in self.sides:
            if (covariance := state.get(f"{side}_covariance")) is not None:
                x = _facing(side, g)
                covariance.mul_(keep2).baddbmm_(x, x.mT, alpha=1 - beta2)
        step = int(state["step"].add_(1)[0])
        if step == 1:
            for side in self.sides:
                state[side].copy_(_eigenbasis(_facing(side, g).double()))
        elif self.sides and interval and step % interval == 0:
            self._refresh(g, beta1)

        g = self._rotate(g)
        m.lerp_(g, (1 - beta1) * used)
        v.mul_(keep2).addcmul_(g, g, value=1 - beta2)
        updates = state["updates"].add_(used).clamp(min=1)
        root = (1 - beta2**updates).sqrt_()
        denominator = torch.sqrt(v, out=g).add_(root, alpha=group["eps"])
        direction = self._rotate_back(torch.div(m, denominator, out=g))

        lr, error = group["lr"] * used, state.get("rounding_error")
        weights = self._stack(self.params)
        if error is not None:
            weights.addcmul_(error, used)
        weights.mul_(1 - lr * group["weight_decay"])
        weights.sub_(direction.mul_(lr * root / (1 - beta1**updates)))
        rounded = weights.to(self.params[0].dtype)
        if error is not None:
            error.lerp_(weights.sub_(rounded), used)
        torch._foreach_copy_(self.params, rounded.view(-1, *self.params[0].shape).unbind())

    def _refresh(self, g: Tensor, beta1: float) -> None:
        """One step of orthogonal iteration, with the columns by descending eigenvalue. The second
        moment is permuted with them. Products are in float64, which also rules out TF32."""
        state = self.state
        momentum = self._rotate_back(state["exp_avg"])
        for side in self.sides:
            basis = state[side].double()
            if (covariance := state.get(f"{side}_covariance")) is not None:
                image, is_singular = covariance.double() @ basis, False
            else:
                x = _facing(side, momentum.lerp(g, 1 - beta1)).double()
                image, is_singular = x @ (x.mT @ basis), x.shape[1] > x.shape[2]
            values = (basis * image).sum(1, keepdim=True)
            order = values.argsort(dim=2, descending=True, stable=True)
            # The shift decides the null space's columns, if the QR is precise enough to see it.
            image.div_(values.sum(2, keepdim=True) + 1e-300).add_(basis, alpha=1e-12)
            image = (image if is_singular else image.to(g.dtype)).gather(2, order.expand_as(basis))
            state[side].copy_(torch.linalg.qr(image).Q)
            v = _facing(side, state["exp_avg_sq"])
            v.copy_(v.gather(1, order.mT.expand_as(v)))
        state["exp_avg"].copy_(self._rotate(momentum))

    def _stack(self, tensors: Iterable[Tensor]) -> Tensor:
        like = self.state["exp_avg"]
        return torch.stack([*tensors]).reshape(like.shape).to(like.dtype)

    def _rotate(self, x: Tensor) -> Tensor:
        x = self.state["left"].mT @ x if "left" in self.sides else x
        return x @ self.state["right"] if "right" in self.sides else x

    def _rotate_back(self, x: Tensor) -> Tensor:
        x = self.state["left"] @ x if "left" in self.sides else x
        return x @ self.state["right"].mT if "right" in self.sides else x


def _facing(side: str, matrices: Tensor) -> Tensor:
    """A view whose rows the basis of `side` mixes."""
    return matrices if side == "left" else matrices.mT


def _eigenbasis(x: Tensor) -> Tensor:
    """The eigenvectors of x x^T, by descending eigenvalue. For x = 0 they are the axes."""
    return torch.linalg.eigh(x @ x.mT).eigenvectors.flip(2)


def _trained(group: _Group) -> list[Tensor]:
    return [p for p in group["params"] if (p.requires_grad or p.grad is not None) and p.numel()]


def _new_state(p: Tensor, group: _Group, device: torch.device | str) -> _State:
    """`step` is on the host and schedules the refreshes. `updates` leaves out skipped steps."""
    if not p.is_floating_point() or hasattr(p, "device_mesh"):
        raise TypeError(f"expected a whole, real tensor, got a {type(p).__name__} of {p.dtype}")
    rows, columns = (p.shape[0], p.shape[1:].numel()) if p.dim() > 1 else (1, p.numel())
    shapes = {"updates": (1, 1), "exp_avg": (rows, columns), "exp_avg_sq": (rows, columns)}
    source, geometry = group["variant"].split("-")
    shorter = "left" if rows <= columns else "right"
    for side, length in ("left", rows), ("right", columns):
        wanted = min(rows, columns) > 1 and (geometry == "bilateral" or side == shorter)
        if wanted and length <= group["dimension_limit"]:
            shapes[side] = length, length
            if source == "2nd":
                shapes[f"{side}_covariance"] = length, length
    dtype = torch.promote_types(p.dtype, torch.float32)
    if dtype != p.dtype:
        shapes["rounding_error"] = rows, columns
    state = {key: torch.zeros(shape, dtype=dtype, device=device) for key, shape in shapes.items()}
    return {"step": torch.tensor(0, device="cpu"), **state}


def _placed(state: _State, p: Tensor, group: _Group) -> _State:
    """`state` for the device and the dtype that `p` has now. Raises if the shapes do not fit."""
    model = _new_state(p, group, "meta")
    found, needed = (
        {key: tuple(value.shape) for key, value in each.items() if key != "rounding_error"}
        for each in (state, model)
    )
    if found != needed:
        raise ValueError(
            "a parameter's shape, variant and dimension_limit cannot change: "
            f"its state has {found}, but it needs {needed}"
        )
    state = {"rounding_error": torch.zeros_like(state["exp_avg"]), **state}
    return {k: state[k].to("cpu" if k == "step" else p.device, v.dtype) for k, v in model.items()}


def _check_options(group: _Group) -> None:
    if group["variant"] not in VARIANTS:
        raise ValueError(f"variant is {group['variant']!r}, expected one of {VARIANTS}")
    if len(group["betas"]) != 2 or not all(0 <= beta < 1 for beta in group["betas"]):
        raise ValueError(f"betas is {group['betas']}, expected two numbers in [0, 1)")
    for name, least in ("lr", 0), ("weight_decay", 0), ("eps", 1e-30):
        is_valid = isinstance(group[name], Real) and least <= float(group[name]) < math.inf
        if not (is_valid or torch.is_tensor(group[name])):  # reading a tensor would wait for it
            raise ValueError(f"{name} is {group[name]!r}, expected a number of at least {least}")
    for name in "refresh_interval", "dimension_limit":
        if not isinstance(group[name], Integral) or group[name] < 0:
            raise ValueError(f"{name} is {group[name]}, expected a whole number of at least 0")
    for name in "amsgrad", "maximize", "capturable":
        if group.get(name):
            raise ValueError(f"RotatedAdam has no {name}")
