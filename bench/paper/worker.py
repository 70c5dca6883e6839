# SPDX-License-Identifier: Apache-2.0
"""One rank of a run: Megatron-LM's `pretrain`, with a callback that writes the run's log.

    torchrun ... -m bench.paper.worker FOLDER OPTIONS [FLAG OF MEGATRON...]

OPTIONS are scape's, as JSON. With `null`, Megatron keeps its own optimizer.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import scape
import torch
import torch.distributed as dist
from megatron.core.enums import ModelType
from megatron.training import global_vars, pretrain, training
from megatron.training.argument_utils import (
    gpt_config_from_args,
    gpt_data_config_from_args,
    pretrain_cfg_container_from_args,
)
from megatron.training.arguments import parse_and_validate_args
from megatron.training.callbacks import Callback, CallbackContext
from megatron.training.datasets.providers import build_gpt_datasets
from megatron.training.losses import language_model_loss
from scape.integrations.megatron import get_megatron_optimizer

from . import log
from .runs import FINISHED, LOG

OPTIMIZERS = {"adams": scape.SparseAdamS, "adamw": scape.SparseAdamW}


class Recorder(Callback):  # type: ignore[misc]
    """Every rank waits for its GPU and asks for scape's report, and rank 0 writes."""

    def __init__(self, path: Path, options: dict[str, Any] | None) -> None:
        self.path, self.sparse, self.start = path, options is not None, 0.0
        self.delays = bool(options and options.get("delay"))
        self.before_load: log.Record | None = None

    def clock(self) -> float:
        """A delayed step's stream runs on beside the next step, which waits for it."""
        (torch.cuda.current_stream() if self.delays else torch.cuda).synchronize()
        return time.perf_counter()

    def on_train_start(self, context: CallbackContext) -> None:
        if dist.get_rank() == 0:
            log.rewind(self.path, context.train_state.iteration)
            steps = (record for record in reversed(log.read_log(self.path)) if "bytes" in record)
            self.before_load = next(steps, None)

    def on_train_step_start(self, context: CallbackContext) -> None:
        self.start = self.clock()

    def on_train_step_end(self, context: CallbackContext) -> None:
        record = {
            "seconds": self.clock() - self.start,
            "loss": float(context.loss_dict["lm loss"]),
            "skipped": context.skipped_iter,
            "memory": torch.cuda.max_memory_allocated(),
        }
        if self.sparse:
            report = context.optimizer.optimizer.report()
            if self.before_load and not report["density"]:
                # A step that was in flight at the save reports neither its bytes nor its density.
                # The total needs the bytes, so it takes those of the last step.
                record.update(bytes=self.before_load["bytes"])
            else:
                record.update(bytes=report["bytes"], density=report["density"])
        if dist.get_rank() == 0:
            log.append(self.path, step=context.train_state.iteration + 1, **record)

    def on_eval_end(self, context: CallbackContext) -> None:
        if dist.get_rank() == 0:
            loss = float(context.total_loss_dict["lm loss"])
            log.append(self.path, step=context.train_state.iteration, validation=loss)


def forward(batches: Iterator[dict[str, torch.Tensor]], model: Any) -> tuple[torch.Tensor, Any]:
    batch = {name: tensor.cuda(non_blocking=True) for name, tensor in next(batches).items()}
    losses = model(batch["tokens"], batch["position_ids"], None, labels=batch["labels"])
    return losses, partial(language_model_loss, batch["loss_mask"])


def train(folder: Path, options: Any, flags: list[str]) -> None:
    if options is not None:
        options["optimizer_class"] = OPTIMIZERS[options.pop("optimizer")]
        training.get_megatron_optimizer = partial(get_megatron_optimizer, scape=options)
    # The wheel has the index builder compiled, and lacks the Makefile that Megatron would run.
    start = training.initialize_megatron
    training.initialize_megatron = partial(start, skip_dependency_compilation=True)

    sys.argv[1:] = flags
    args = parse_and_validate_args()
    model, data = gpt_config_from_args(args), gpt_data_config_from_args(args)
    config = pretrain_cfg_container_from_args(args, model, data_cfg=data)
    global_vars.set_run_config(config)
    build_gpt_datasets.is_distributed = True
    recorder = Recorder(folder / LOG, options)
    try:
        kind = ModelType.encoder_or_decoder
        pretrain(config, build_gpt_datasets, kind, forward, callbacks=[recorder])
    except SystemExit as end:
        if end.code:
            raise
        return  # at --stop
    if dist.get_rank() == 0:
        (folder / FINISHED).touch()


if __name__ == "__main__":
    train(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:])
    dist.destroy_process_group()
