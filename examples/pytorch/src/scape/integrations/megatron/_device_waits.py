# SPDX-License-Identifier: Apache-2.0
"""Finds the settings with which Megatron synchronizes the device in most steps."""

from collections.abc import Iterator
from typing import Any

from megatron.core.timers import Timer

from .._shared.device_waits import is_frequent


def device_waits(model: Any, run: Any) -> Iterator[tuple[str, str]]:
    """Yields (setting, remedy) for each setting that often synchronizes the GPU. `model` is the
    TransformerConfig. `run` is the configuration of Megatron-LM's `pretrain`, or None in any other
    training loop.
    """
    if model.pipeline_model_parallel_size > 1 and model.batch_p2p_comm and model.batch_p2p_sync:
        yield "batch_p2p_sync", "set it to False in the model's TransformerConfig"
    # Request the timer that Megatron's schedules use. At log level 0 it is a harmless dummy.
    if model.timers and isinstance(model.timers("forward-backward", log_level=1), Timer):
        yield "a timer of level 1 or 2", "set --timing-log-level, or the log_level of Timers, to 0"
    if run is None:
        return
    if run.train.empty_unused_memory_level > 0:
        yield "--empty-unused-memory-level", "set it to 0"
    if is_frequent(run.train.train_sync_interval):
        yield "--train-sync-interval", "raise it, or leave it unset"
    if is_frequent(run.logger.log_interval):
        yield "the timer of --log-interval", "log less often"
