# SPDX-License-Identifier: Apache-2.0
"""The ways to save and load a checkpoint. The frameworks run on CPUs as they do in the tests.

A constructor imports its framework, before the ranks are forked. The methods run on the ranks.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

TESTS = Path(__file__).parents[2] / "tests"
sys.path.append(str(TESTS / "pytorch"))

Options = dict[str, Any]
Measured = Callable[[Callable[[], object]], None]  # calls its argument


class Route(Protocol):
    def save(self, folder: Path, options: Options) -> Any:
        """Takes one step and saves. Returns scape's optimizer."""

    def load(self, folder: Path, options: Options, measured: Measured) -> Any:
        """Builds a job and gives its load to `measured`. Returns scape's optimizer."""


def helpers(suite: str, *modules: str) -> list[Any]:
    sys.path.append(str(TESTS / suite))
    return [importlib.import_module(name) for name in modules]


class Dcp:
    """32 linear layers in a loop of one's own."""

    def __init__(self, width: int) -> None:
        self._width = width

    def _job(self, options: Options) -> dict[str, Any]:
        model = torch.nn.Sequential(*(torch.nn.Linear(self._width, self._width) for _ in range(32)))
        optimizer = scape.SparseAdamW(model.parameters(), model=model, **options)
        return {"model": model, "optimizer": optimizer}

    def save(self, folder: Path, options: Options) -> Any:
        job = self._job(options)
        torch.manual_seed(dist.get_rank())
        for p in job["model"].parameters():
            p.grad = torch.rand_like(p)
        job["optimizer"].step()
        dcp.save(job, checkpoint_id=folder)
        return job["optimizer"]

    def load(self, folder: Path, options: Options, measured: Measured) -> Any:
        job = self._job(options)
        measured(partial(dcp.load, job, checkpoint_id=folder))
        return job["optimizer"]


class Megatron:
    """A GPT of 3 layers, through dist_checkpointing."""

    def __init__(self, width: int) -> None:
        self._width, (self._on_cpu,) = width, helpers("megatron_core", "on_cpu")
        with self._on_cpu.importing():
            (self._gpt,) = helpers("megatron_core", "small_gpt")

    def _job(self, options: Options) -> Any:
        self._on_cpu.install()
        self._gpt.parallel_state.initialize_model_parallel()
        return self._gpt.Run(options, hidden_size=self._width, num_layers=3)

    def save(self, folder: Path, options: Options) -> Any:
        return self._job(options).train(1).save(folder).optimizer.optimizer

    def load(self, folder: Path, options: Options, measured: Measured) -> Any:
        job = self._job(options)
        measured(partial(job.load, folder))
        return job.optimizer.optimizer


class Torchtitan:
    """A Llama of 2 layers, through the trainer's CheckpointManager."""

    def __init__(self, width: int) -> None:
        os.environ.update(HF_HUB_OFFLINE="1", WANDB_MODE="disabled")
        os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"  # no threads before a fork
        self._width = width
        self._runs, *self._shims = helpers("torchtitan", "titan_runs", "plain_kernels", "cpu_shim")

    def _train(self, folder: Path, options: Options, prepare: Any = None) -> Any:
        """Up to step 1. The data loader refuses another number of ranks."""
        os.environ["LOCAL_RANK"] = str(dist.get_rank())
        for shim in self._shims:
            shim.install()
        config = self._runs.small_config(folder, ranks=dist.get_world_size())
        config.model = self._runs.small_model("llama", config.parallelism, self._width)
        saver = self._runs.checkpointer("run", 1, exclude_from_loading=["dataloader"])
        run = self._runs.train(config, options, until=1, prepare=prepare, checkpointer=saver)
        return run.optimizer

    def save(self, folder: Path, options: Options) -> Any:
        return self._train(folder, options)

    def load(self, folder: Path, options: Options, measured: Measured) -> Any:
        def prepare(trainer: Any) -> None:
            trainer.engine.load_checkpoint = partial(measured, trainer.engine.load_checkpoint)

        return self._train(folder, options, prepare)


ROUTES: dict[str, Callable[[int], Route]] = {
    "dcp": Dcp,
    "megatron": Megatron,
    "torchtitan": Torchtitan,
}
