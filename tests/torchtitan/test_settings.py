# SPDX-License-Identifier: Apache-2.0
"""What is refused, before any process group exists, and the defaults."""

import importlib
import json
from dataclasses import dataclass
from functools import reduce

import pytest
import scape
import scape.integrations.torchtitan
import torch
import torchtitan.trainer
from scape.integrations.torchtitan import Trainer, settings
from titan_runs import RECIPE
from torchtitan.components.checkpointer import BaseCheckpointManager
from torchtitan.components.optim import Adam, AdamW, Optim, OptimizersContainer
from torchtitan.components.optim.optim import GradientClipper
from torchtitan.config import Configurable
from torchtitan.observability.sdc_replayer import SDCReplayer


def subclassed(kind, **values):
    return dataclass(kw_only=True, slots=True)(type("Custom", (kind.Config,), {}))(**values)


def config_with(changes, **options):
    config = Trainer.Config.from_config(RECIPE.dense(), scape=options)
    for path, value in changes.items():
        *parents, name = path.split(".")
        setattr(reduce(getattr, parents, config), name, value)
    return config


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("optim", subclassed(Optim), "Custom in optim:"),
        ("optim.optimizer", subclassed(OptimizersContainer), "Custom in optim.optimizer:"),
        ("optim.gradient_clipper", subclassed(GradientClipper), "in optim.gradient_clipper"),
        ("optim.optimizer.optimizers", [Adam.Config(pattern="")], "Adam.Config in optim"),
        (
            "optim.optimizer.optimizers",
            [AdamW.Config(pattern="", moment_dtype="bfloat16")],
            "moment_dtype='bfloat16'",
        ),
        (
            "optim.optimizer.optimizers",
            [AdamW.Config(pattern="", moment_cpu_offload_fraction=0.5)],
            "moment_cpu_offload_fraction",
        ),
        ("optim.enable_accelerator_graph", True, "optim.enable_accelerator_graph"),
        ("optim.max_norm", 0, "optim.max_norm=0"),
        ("parallelism.fsdp_enable_cpu_offloading", True, "fsdp_enable_cpu_offloading"),
        ("comm.backend", "fake", "comm.backend='fake'"),
        ("checkpointer", subclassed(BaseCheckpointManager), "Custom in checkpointer"),
        ("dist_moe_runtime", Configurable.Config(), "dist_moe_runtime"),
    ],
)
def test_unsupported_settings(path, value, message):
    with pytest.raises(ValueError, match=f"scape does not support .*{message}"):
        Trainer(config_with({path: value}))


def test_quantized_layers(monkeypatch):
    monkeypatch.setattr(settings, "has_quantization", lambda model: True)  # torchao is missing
    with pytest.raises(ValueError, match="quantized layers"):
        config_with({}).build()


def test_options_that_belong_to_torchtitan():
    with pytest.raises(TypeError, match="'lr' is not one of the options"):
        config_with({}, lr=0.1).build()


def test_other_trainers():
    config = subclassed(torchtitan.trainer.Trainer, model=None)
    with pytest.raises(TypeError, match="Custom; other trainers"):
        Trainer.Config.from_config(config)


def test_other_releases(monkeypatch):
    monkeypatch.setattr("importlib.metadata.version", lambda name: "0.4.0")
    with pytest.raises(ImportError, match="needs torchtitan 0.5 and found 0.4.0"):
        importlib.reload(scape.integrations.torchtitan)


def test_defaults():
    def arguments(**options):
        return settings.options_of(config_with({"training.steps": 1000}, **options)).arguments

    assert arguments().keys() == {"recipe", "overlap_backward"}
    assert arguments(recipe=None) == {"recipe": None, "overlap_backward": True}
    assert arguments(damping=0)["recipe"].undamped_steps == 1000
    assert arguments(damping=8) == {"damping": 8, "overlap_backward": True}


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("parallelism.pipeline_parallel_degree", 2, "pipeline parallelism"),
        ("sdc_replayer", SDCReplayer.Config(), "sdc_replayer"),
        ("training.disable_accelerator_graphs", False, "CUDA graphs"),
    ],
)
def test_overlap_is_off_or_refused(monkeypatch, path, value, message):
    monkeypatch.setattr(settings, "accelerator_graphs_supported", lambda: True)
    assert settings.options_of(config_with({path: value})).arguments["overlap_backward"] is False
    with pytest.raises(ValueError, match=f"overlap_backward does not work with {message}"):
        settings.options_of(config_with({path: value}, overlap_backward=True))
    warning = settings.lost_overlap(config_with({path: value}), overlap_masks=False)
    assert "no communication between replicas overlaps" in warning and message in warning
    assert settings.lost_overlap(config_with({path: value}, overlap_backward=False), False) is None
    assert settings.lost_overlap(config_with({}), overlap_masks=True) is None


def test_the_config_can_be_logged():
    config = config_with({}, optimizer_class=scape.SparseAdamS, residual_dtype=torch.bfloat16)
    assert json.loads(json.dumps(config.to_dict()))["scape"]["residual_dtype"] == "torch.bfloat16"
