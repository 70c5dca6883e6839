# SPDX-License-Identifier: Apache-2.0
"""The Trainer and its config."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any

import torchtitan.trainer

from ...options import Options
from .engine import Engine


class Trainer(torchtitan.trainer.Trainer):  # type: ignore[misc]
    """torchtitan's Trainer, with sparse sync between the `data_parallel_replicate_degree` replicas.
    Building it raises ValueError for a setting that scape does not support.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(torchtitan.trainer.Trainer.Config):  # type: ignore[misc]
        """torchtitan's config, and `scape`: keyword arguments of scape.SparseAdamW,
        `optimizer_class`, `save_adamw_state` and `membership`. Without `recipe`, `damping`,
        `ramp_steps` and `delay`, a sparse run gets the recommended recipe."""

        scape: Options = field(default_factory=Options)

        @classmethod
        def from_config(
            cls, config: torchtitan.trainer.Trainer.Config, *, scape: Options | None = None
        ) -> Trainer.Config:
            """Adds scape's options to a plain torchtitan config. The result is a shallow copy."""
            if type(config) is not torchtitan.trainer.Trainer.Config:
                name = f"{type(config).__module__}.{type(config).__qualname__}"
                raise TypeError(
                    f"scape: expected a torchtitan.trainer.Trainer.Config, got {name}; "
                    "other trainers, such as TorchFT's and GraphTrainer, are not supported"
                )
            values = {f.name: getattr(config, f.name) for f in fields(config)}
            return cls(**values, scape={} if scape is None else scape)

    engine_cls = Engine
    engine: Engine
    _moves = 0  # the value of `Member.moves` when `_batches` was created

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        metrics = self.metrics_processor
        metrics.log_async = partial(_log, metrics.log_async, self.engine)

    def should_continue_training(self) -> bool:
        member = self.engine.member
        return bool(super().should_continue_training()) if member is None else member.goes_on()

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """With `membership`, regroups and goes on until a step has succeeded or none is left."""
        if (member := self.engine.member) is None:
            super().train_step(data_iterator)
            return
        while True:
            # Restart the iterator if the data loader was repositioned, as it always is on joining.
            if self._moves != member.moves:
                self._batches = self.microbatch_generator(self.dataloader)
                self._moves = member.moves
            if member.attempt(partial(super().train_step, self._batches)) or not member.goes_on():
                return

    def microbatch_generator(self, data_iterable: Any) -> Iterator[Any]:
        """Yields all microbatches, but excludes those of other replicas from the logged
        throughput.
        """
        tokens = self.config.training.num_tokens_per_microbatch_per_dp_rank
        for i, microbatch in enumerate(super().microbatch_generator(data_iterable)):
            member = self.engine.member
            if member is not None and not member.computes(i % self.gradient_accumulation_steps):
                self.metrics_processor.ntokens_since_last_log -= tokens
            yield microbatch


def _log(
    log: Callable[..., None],
    engine: Engine,
    *figures: Any,
    extra_metrics: dict[str, Any] | None = None,
    **others: Any,
) -> None:
    """Adds scape's figures to those that torchtitan logs of a step."""
    log(*figures, extra_metrics={**(extra_metrics or {}), **engine.metrics()}, **others)
