# SPDX-License-Identifier: Apache-2.0
"""The Trainer and its config."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from typing import Any

import torchtitan.trainer

from .engine import Engine


class Trainer(torchtitan.trainer.Trainer):  # type: ignore[misc]
    """torchtitan's Trainer, with sparse sync over `data_parallel_replicate_degree`. Building it
    raises ValueError for a setting that scape cannot follow."""

    @dataclass(kw_only=True, slots=True)
    class Config(torchtitan.trainer.Trainer.Config):  # type: ignore[misc]
        """torchtitan's config, and `scape`: keyword arguments of scape.SparseAdamW,
        `optimizer_class` and `save_adamw_state`."""

        scape: dict[str, Any] = field(default_factory=dict)

        @classmethod
        def from_config(
            cls, config: torchtitan.trainer.Trainer.Config, *, scape: dict[str, Any] | None = None
        ) -> Trainer.Config:
            """Converts what a recipe returns. Both configs then share their parts."""
            if type(config) is not torchtitan.trainer.Trainer.Config:
                raise TypeError(
                    f"scape: expected a torchtitan.trainer.Trainer.Config, got {_name(config)}; "
                    "other trainers, such as TorchFT's and GraphTrainer, are not supported"
                )
            values = {f.name: getattr(config, f.name) for f in fields(config)}
            return cls(**values, scape={} if scape is None else scape)

        def to_dict(self) -> dict[str, Any]:
            """torchtitan writes this as JSON, which has no classes or dtypes."""
            values = torchtitan.trainer.Trainer.Config.to_dict(self)
            return {**values, "scape": json.loads(json.dumps(self.scape, default=str))}

    engine_cls = Engine


def _name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"
