# SPDX-License-Identifier: Apache-2.0
"""Muon over the sparse step."""

from collections.abc import Iterable
from typing import Any, Literal

from .optimizer import SparseOptimizer


class SparseMuon(SparseOptimizer):
    """Muon for a model's hidden matrices, and AdamW for its other parameters, in place of
    DistributedDataParallel and both optimizers.

    Each rank orthogonalizes the momentum of its own gradients. These updates travel in place of the
    matrices' gradients, and their mean changes the weights. Keep dense Muon's learning rate.
    See docs/pytorch/muon.md in the repository.

    With `model`, Muon trains the matrices of linear layers and experts, but no embedding and not
    the output layer. A group overrules that with `"use_muon": True` or `False`; vectors always get
    AdamW. A group may also have its own values of the arguments from `momentum` on.

    Args:
        params: as for `SparseAdamW`.
        lr: the learning rate of both rules.
        betas: AdamW's.
        eps: AdamW's.
        weight_decay: decoupled, for both rules. torch.optim.Muon has 0.1 by default.
        momentum: as in torch.optim.Muon, like the next three.
        nesterov: whether the direction looks ahead. Below a density of 1 it looks further, so that
            the step's gradient has a weight of at least 3/8.
        ns_coefficients: those of the Newton-Schulz polynomial.
        ns_steps: the number of Newton-Schulz iterations.
        adjust_lr_fn: "match_rms_adamw" gives an update the typical size of AdamW's, so that one
            rate serves both. torch's default is "original", for which the hidden matrices need a
            group with their own rate.
        options: the keyword arguments of `SparseAdamW`, but for `overlap_backward`, `buckets` and
            a bfloat16 residual. `max_grad_norm` clips each rank's gradient of the hidden matrices,
            and the ranks' mean gradient of the others. The reported norm is that of the others.

    Raises:
        ValueError: if Muon is to train a matrix that is rank-local, or of a model that is split
            over ranks other than into pipeline stages.
    """

    _rule = "adamw"

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        *,
        momentum: float = 0.95,
        nesterov: bool = True,
        ns_coefficients: tuple[float, float, float] = (3.4445, -4.7750, 2.0315),
        ns_steps: int = 5,
        adjust_lr_fn: Literal["match_rms_adamw", "original", "spectral_unclamped"]
        | None = "match_rms_adamw",
        **options: Any,
    ) -> None:
        self._muon_defaults = {
            "momentum": momentum,
            "nesterov": nesterov,
            "ns_coefficients": ns_coefficients,
            "ns_steps": ns_steps,
            "adjust_lr_fn": adjust_lr_fn,
            "use_muon": None,
        }
        super().__init__(params, lr, betas, eps, weight_decay, **options)


def muon_defaults() -> dict[str, Any]:
    """Returns the arguments that SparseMuon has beyond SparseAdamW's, with their defaults."""
    return dict(SparseMuon.__init__.__kwdefaults__ or {})
