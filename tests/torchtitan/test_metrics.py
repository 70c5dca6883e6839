# SPDX-License-Identifier: Apache-2.0
"""torchtitan writes scape's figures to TensorBoard."""

import time
from unittest import mock

import pytest
import torch.distributed as dist
from scape.integrations.torchtitan import Trainer
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from titan_runs import small_config
from torchtitan.observability.metrics import TensorBoardLogger


def logged(folder):
    config = small_config(folder, steps=2)
    config.metrics.loggers = [TensorBoardLogger.Config()]
    trainer = Trainer.Config.from_config(config).build()
    with mock.patch("torchtitan.trainer.time", wraps=time, sleep=mock.Mock()):
        trainer.train()
    trainer.close()
    if dist.get_rank() == 0:
        (file,) = folder.rglob("events.out.*")
        events = EventAccumulator(str(file)).Reload()
        for name in "wait_ms", "transfer_ms", "link_mbit_per_s", "bytes":
            points = events.Scalars(f"scape/{name}")
            assert [point.step for point in points if point.value > 0] == [1, 2], name


@pytest.mark.gloo_only("tests/pytorch has the report on GPUs")
def test_tensorboard_has_the_waits_and_the_bytes(launch):
    launch(2, logged)
