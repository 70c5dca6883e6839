# SPDX-License-Identifier: Apache-2.0
"""Settings that synchronize the device get one warning each, with a delay on GPUs."""

from types import SimpleNamespace

import machine
import on_cpu
from forking import on_ranks
from megatron.core import ModelParallelConfig, Timers
from reference import no_warning, one_warning
from scape.integrations.megatron.settings import device_waits
from small_gpt import Run, start


@on_ranks(1)
def test_timers_that_are_set_after_the_optimizer_get_one_warning():
    start()
    run = Run({"damping": 8, "delay": 1})
    run.config.timers = Timers(1, "max")
    with one_warning("--timing-log-level", "delay=1") if machine.on_gpu() else no_warning():
        run.train(2).optimizer.deliver()


def test_each_setting_is_named():
    with on_cpu.importing():
        from megatron.training.config.training_config import LoggerConfig, TrainingConfig

    def found(model=(), train=(), logger=()):
        run = SimpleNamespace(
            train=TrainingConfig(**dict(train)), logger=LoggerConfig(**dict(logger))
        )
        config = ModelParallelConfig(timers=Timers(0, "max"))
        vars(config).update(model)
        return [setting.split()[-1] for setting, _ in device_waits(config, run)]

    stages = {"pipeline_model_parallel_size": 2}
    assert found() == found({**stages, "batch_p2p_sync": False}) == []
    assert found(stages) == ["batch_p2p_sync"]
    assert found(train={"empty_unused_memory_level": 1}) == ["--empty-unused-memory-level"]
    assert found(train={"train_sync_interval": 1}) == ["--train-sync-interval"]
    assert found(logger={"log_interval": 1}) == ["--log-interval"]
