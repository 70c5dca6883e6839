# SPDX-License-Identifier: Apache-2.0
"""Stops Megatron's reduction between replicas, and hands `main_grad` to scape when it is final."""

import warnings
import weakref
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from megatron.core import rerun_state_machine as reruns

from ... import _frameworks
from ..._torch.internals import version_of
from ...optimizer import SparseOptimizer

_CANNOT_DROP = "a step cannot be dropped after its last backward pass; call step() first"
_CANNOT_CHANGE = "scale the loss instead, or turn overlap_grad_reduce off"

# The methods that overwrite or free a gradient buffer. For error messages, each maps to the model
# chunk's method that calls it, and to advice for when gradients have already been sent.
_WRITERS = {
    "reset": ("zero_grad_buffer()", _CANNOT_DROP),
    "scale_gradients": ("scale_gradients()", _CANNOT_CHANGE),
    "deregister_grad_pool_for_offload": ("offload_grad_buffers()", _CANNOT_DROP),
    "offload_to_cpu": ("offload_grad_buffers()", _CANNOT_DROP),
}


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


def _why_passes_may_be_repeated(config: Any) -> str | None:
    """Names the setting with which Megatron may discard a backward pass's gradients and repeat the
    pass, or returns None. With such a setting, gradients must not be sent before step().
    """
    machine = reruns._GLOBAL_RERUN_STATE_MACHINE  # the getter would create a state machine
    drives_the_loop = machine is not None and machine.state != reruns.RerunState.NOT_RUNNING_YET
    if drives_the_loop and machine.get_mode() != reruns.RerunMode.DISABLED:
        return f"rerun_mode is {machine.get_mode().value!r}; pass --rerun-mode disabled"
    if config.moe_expert_rank_capacity_factor is not None:
        return "moe_expert_rank_capacity_factor is set"
    return None


class Handover:
    """Passes Megatron's gradients to scape, in place of the bucket groups' collectives.

    With overlap_grad_reduce, Megatron reports each gradient of the last micro-batch as ready. Like
    Megatron, this class learns in the first step how many reports complete a parameter, and later
    sends the gradient at that point. step() reads any gradients that were not sent early, so the
    results are the same. Modifying a buffer after its gradients were sent raises an error.

    `ended_early` is true if prepare_grads() has already run the step for the current gradients.
    """

    def __init__(
        self, chunks: Sequence[Any], early: Mapping[torch.Tensor, SparseOptimizer]
    ) -> None:
        """`early` maps each parameter whose gradient may be sent before step() to its optimizer."""
        # The model refers to this object, so strong references would keep the optimizers alive.
        self._early = {p: weakref.ref(owner) for p, owner in early.items()}
        self._config, self._replicas = chunks[0].config, chunks[0].dp_cp_group.size()
        self._buffers = [b for c in chunks for b in (*c.buffers, *c.expert_parallel_buffers)]
        self._parameters: list[torch.Tensor] = []
        for buffer in self._buffers:
            for name in _WRITERS:
                setattr(buffer, name, partial(self._write, buffer, name))
        for chunk in chunks:
            for group in [*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups]:
                own = [p for bucket in group.buckets for p in bucket.params_list]
                self._parameters += own
                group.register_grad_ready = partial(self._report, group)
                group.start_grad_sync = partial(self._start, own)
                group.finish_grad_sync = partial(self._finish, group)
        for p in self._parameters:
            p.main_grad = p.main_grad.data  # the same memory, with a version counter of its own
        self._expected: Counter[torch.Tensor] = Counter()
        # For each parameter already sent in this step: its main_grad and that tensor's version.
        self._given: dict[torch.Tensor, tuple[torch.Tensor, int]] = {}
        self._buffers_when_given: list[int] = []
        self._held_because: str | None = None
        self._has_warned = False
        self._forget_gradients()

    def has_sent(self) -> bool:
        return bool(self._given)

    def has_new_gradients(self) -> bool:
        """Whether gradients were written since the last step or the last zeroing of the buffers.
        Fused kernels do not bump version counters, so a call of finish_grad_sync also counts.
        """
        return self._finished or self._versions() != self._old_versions

    def expect_none_sent(self, action: str, advice: str = "call step() first") -> None:
        if self._given:
            raise RuntimeError(
                f"scape: {action} came between a backward pass and step(). With "
                f"overlap_grad_reduce the gradients are on their way by then, so {advice}"
            )

    def expect_buffers(self) -> None:
        if any(b.grad_data.untyped_storage().nbytes() < b.grad_data.nbytes for b in self._buffers):
            raise RuntimeError(
                "scape: the gradient buffers are offloaded; call restore_grad_buffers() before the "
                "backward pass"
            )

    def begin_step(self, *_: object) -> None:
        self.expect_buffers()
        changed = (p.main_grad is not g or version_of(g) != v for p, (g, v) in self._given.items())
        if any(changed) or self._buffer_versions() != self._buffers_when_given:
            self.expect_none_sent("a change of main_grad", _CANNOT_CHANGE)
        if self._held_because is not None and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "scape: despite overlap_grad_reduce, gradients wait for step(), because Megatron "
                f"may repeat a backward pass ({self._held_because})",
                stacklevel=2,
            )

    def end_step(self, *_: object) -> None:
        self._expected |= self._reports
        self._given = {}
        self._forget_gradients()

    def _forget_gradients(self) -> None:
        self._reports: Counter[torch.Tensor] = Counter()
        self._old_versions = self._versions()
        self._finished = self.ended_early = False

    def _versions(self) -> list[int]:
        return [version_of(p.main_grad) for p in self._parameters]

    def _buffer_versions(self) -> list[int]:
        return [version_of(buffer.grad_data) for buffer in self._buffers]

    def _write(self, buffer: Any, name: str, *args: object, **kwargs: object) -> None:
        self.expect_none_sent(*_WRITERS[name])
        getattr(type(buffer), name)(buffer, *args, **kwargs)
        if name == "reset" and buffer is self._buffers[0]:
            self._forget_gradients()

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

    def _start(self, parameters: Iterable[torch.Tensor], force_all_reduce: bool = False) -> None:
        self._expect_no_all_reduce(force_all_reduce)
        if self._early:
            self.expect_buffers()
            self._give(parameters)

    def _give(self, parameters: Iterable[torch.Tensor]) -> None:
        if not self._given:
            self._held_because = _why_passes_may_be_repeated(self._config)
            if self._held_because is not None:
                return
            self._buffers_when_given = self._buffer_versions()
        for p in parameters:
            if p in self._early and p not in self._given and (owner := self._early[p]()):
                self._given[p] = p.main_grad, version_of(p.main_grad)
                _frameworks.training_of(owner).add_gradient(p)

    def _finish(self, group: Any, force_all_reduce: bool = False) -> None:
        """Replaces finish_grad_sync. It reduces nothing, but keeps Megatron's check of this rank's
        gradients for NaNs and large values.
        """
        self._expect_no_all_reduce(force_all_reduce)
        self._finished, self.ended_early = True, False
        config = group.ddp_config
        if config.check_for_nan_in_grad or config.check_for_large_grads:
            group.check_grads(config.check_for_nan_in_grad, config.check_for_large_grads)

    def _expect_no_all_reduce(self, force_all_reduce: bool) -> None:
        if force_all_reduce and self._replicas > 1:
            raise RuntimeError(
                "scape: force_all_reduce (--save-wgrads-interval) asks for the mean gradient, "
                "which no rank has; main_grad stays this replica's own"
            )
