# SPDX-License-Identifier: Apache-2.0
"""A user's script for `mypy --strict`, which is never run. Each `type: ignore` marks a mistake that
mypy must find: it fails on an ignore that it does not need."""

from typing import Any

import scape
from scape import SparseAdam  # type: ignore[attr-defined]  # noqa: F401
from scape.integrations import megatron, torchft, torchtitan
from scape.integrations.accelerate import Accelerator
from scape.integrations.lightning import ScapeStrategy
from scape.integrations.trainer import Trainer


def optimizers(x: Any, recipe: scape.Recipe) -> None:
    scape.SparseAdamW(x, recipe=recipe).deliver()
    scape.SparseAdamS(x, recipe=None)
    scape.SparseAdamW.from_optimizer(x, recipe="adaptive", model=x)
    scape.compare(x, x, x, optimizer=x, steps=9, options={"recipe": "slow_links", "density": 0.1})

    scape.SparseAdamW(x, recipe="recomended")  # type: ignore[arg-type]
    scape.SparseAdamS(x, recipe="slow_link")  # type: ignore[arg-type]
    scape.SparseAdamW(x, recipie="adaptive")  # type: ignore[call-arg]
    scape.SparseAdamW.from_optimizer(x, recipe="adaptiv")  # type: ignore[arg-type]
    scape.compare(x, x, x, optimizer=x, steps=9, options={"recipe": "slow"})  # type: ignore[arg-type]


def integrations(x: Any) -> None:
    options: scape.Options = {"recipe": "adaptive", "optimizer_class": scape.SparseAdamS}
    Trainer(x, scape=options)
    Accelerator(scape={"recipe": "recommended", "total_steps": 9})
    ScapeStrategy(start_method="spawn", **options)
    megatron.get_megatron_optimizer(x, x, scape={"save_adamw_state": True})
    torchtitan.Trainer.Config(model=x, scape=options)
    torchtitan.Trainer.Config.from_config(x, scape={"membership": {"run": "a"}})

    Trainer(x, scape={"recipe": "slow"})  # type: ignore[arg-type]
    Trainer(x, scape={"densty": 0.1})  # type: ignore[arg-type]
    Accelerator(scape={"recipe": "slow"})  # type: ignore[arg-type]
    ScapeStrategy(recipe="slow")  # type: ignore[arg-type]
    megatron.get_megatron_optimizer(x, x, scape={"recipe": "slow"})  # type: ignore[arg-type]
    torchtitan.Trainer.Config(scape={"recipe": "slow"})  # type: ignore[typeddict-item]
    torchtitan.Trainer.Config.from_config(x, scape={"recipe": "slow"})  # type: ignore[arg-type]


def names() -> None:
    print(scape.__version__, scape.Checkpoints, torchft.Membership)

    print(scape.Checkpoint)  # type: ignore[attr-defined]
    print(megatron.get_optimizer)  # type: ignore[attr-defined]
    print(torchft.Member)  # type: ignore[attr-defined]
    print(torchtitan.Traner)  # type: ignore[attr-defined]
