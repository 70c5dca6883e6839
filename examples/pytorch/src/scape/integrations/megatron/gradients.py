# SPDX-License-Identifier: Apache-2.0
"""Stops Megatron's reduction between replicas, and hands `main_grad` to scape when it is final."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from ...optimizer import SparseOptimizer


def reading_main_grad(kind: type[SparseOptimizer]) -> type[SparseOptimizer]:
    return type(kind.__name__, (kind,), {"_gradient_name": "main_grad"})


def is_tied(p: torch.Tensor) -> bool:
    return getattr(p, "shared_embedding", False)


def changes_after_backward(name: str, p: torch.Tensor, chunk: Any) -> bool:
    """Whether the schedule or finalize_model_grads adds to the gradient after the backward pass."""
    config = chunk.config
    if is_tied(p):
        return True
    if config.defer_embedding_wgrad_compute and getattr(p, "is_embedding_or_output_parameter", 0):
        return True
    marks = ("average_gradients_across_tp_domain", "sum_gradients_across_tp_domain")
    return chunk.tp_group.size() > 1 and (
        any(getattr(p, mark, False) for mark in marks)
        or (config.sequence_parallel and getattr(p, "sequence_parallel", False))
        or (config.qk_layernorm and ("q_layernorm" in name or "k_layernorm" in name))
    )


class Handover:
    """Takes the place of the collectives of the chunks' bucket groups.

    With overlap_grad_reduce, Megatron reports each gradient of the last micro-batch. Like Megatron,
    this learns in the first step how many reports complete a parameter. What is not handed over by
    the step is read then, so results do not depend on it.
    """

    def __init__(
        self, chunks: Sequence[Any], early: Mapping[torch.Tensor, SparseOptimizer]
    ) -> None:
        """`early` has the parameters that may be handed over before the step."""
        self._early = early
        self._expected: Counter[torch.Tensor] = Counter()
        self._reports: Counter[torch.Tensor] = Counter()
        self._given: set[torch.Tensor] = set()
        for chunk in chunks:
            for group in [*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups]:
                own = [p for bucket in group.buckets for p in bucket.params_list]
                group.register_grad_ready = partial(self._report, group)
                group.start_grad_sync = partial(self._give, own)
                group.finish_grad_sync = partial(self._check, group)

    def end_step(self) -> None:
        self._expected |= self._reports
        self._reports, self._given = Counter(), set()

    def _report(self, group: Any, p: torch.Tensor, *_: object, **__: object) -> None:
        if p in self._given:
            raise RuntimeError(
                "scape: a gradient was added to after it was sent. With overlap_grad_reduce, set "
                "config.no_sync_func = model.no_sync, and follow each last backward pass with "
                "optimizer.step()"
            )
        if group.is_last_microbatch:
            self._reports[p] += 1
            if self._reports[p] == self._expected[p]:
                self._give([p])

    def _give(self, parameters: Iterable[torch.Tensor], *_: object, **__: object) -> None:
        for p in parameters:
            if p in self._early and p not in self._given:
                self._given.add(p)
                self._early[p]._add_gradient(p)

    @staticmethod
    def _check(group: Any, *_: object, **__: object) -> None:
        """Megatron's own check of this rank's gradients, which it makes before reducing them."""
        config = group.ddp_config
        if config.check_for_nan_in_grad or config.check_for_large_grads:
            group.check_grads(config.check_for_nan_in_grad, config.check_for_large_grads)
