# SPDX-License-Identifier: Apache-2.0
"""The trainer for torchtitan refuses what docs/combinations.md lists."""

import pytest
import scape
from combination_table import refusals
from scape.integrations.torchtitan import Trainer, settings
from test_settings import config_with
from titan_runs import LENGTH, Layout, small_config, train
from torchtitan.components.optim.ema import EMA
from torchtitan.observability.sdc_replayer import SDCReplayer

ONE_REPLICA = {
    "parallelism.data_parallel_replicate_degree": 1,
    "training.num_tokens_per_train_step": 4 * LENGTH,
}
# By their names in the table: scape's options, and torchtitan's settings.
OPTIONS = {
    "delay": {"delay": 1},
    "membership": {"membership": {"lighthouse": "unused"}},
    "overlap_backward": {"overlap_backward": True},
    "ranks_per_node": {"ranks_per_node": 2},
    "save_adamw_state": {"save_adamw_state": True},
    "SparseAdamS": {"optimizer_class": scape.SparseAdamS},
}
SETTINGS = {
    "CUDA graphs": {"training.disable_accelerator_graphs": False},
    "num_tokens_per_train_step": {"training.num_tokens_per_train_step": -1},
    "optim.ema": {"optim.ema": EMA.Config(decays=[0.9])},
    "sdc_replayer": {"sdc_replayer": SDCReplayer.Config()},
    "several replicas in a job": {"parallelism.data_parallel_replicate_degree": 2},
    **{
        f"{kind} parallelism": {f"parallelism.{kind}_parallel_degree": 2}
        for kind in ("tensor", "pipeline", "context", "expert")
    },
}
IN_MESSAGES = {"SparseAdamS": "AdamS", "several replicas in a job": "replicate_degree"}


def with_experts(folder, options, message):
    with pytest.raises(ValueError, match=message):
        train(small_config(folder, Layout(model="moe"), ranks=1), options)


@pytest.mark.gloo_only("the refusals do not depend on the device")
@pytest.mark.parametrize("row", refusals("torchtitan"), ids=str)
def test_every_row_is_refused(launch, monkeypatch, row):
    option, relation, other = row
    message = f"{option}.*{IN_MESSAGES.get(other, other.removesuffix(' parallelism'))}"
    if other == "a model that hooks into the optimizer":
        launch(1, with_experts, OPTIONS[option], message)
        return
    assert relation == "always" or other in {*OPTIONS, *SETTINGS}, "the row has no case"
    monkeypatch.setattr(settings, "accelerator_graphs_supported", lambda: True)
    changes = {**ONE_REPLICA, **SETTINGS.get(other, {})}
    config = config_with(changes, **OPTIONS[option], **OPTIONS.get(other, {}))
    with pytest.raises((TypeError, ValueError), match=message):
        Trainer.engine_cls(config)
