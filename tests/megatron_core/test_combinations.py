# SPDX-License-Identifier: Apache-2.0
"""The optimizer for Megatron refuses what docs/combinations.md lists."""

from unittest import mock

import pytest
import scape
from combination_table import expect_a_case_per_row
from forking import on_ranks
from megatron.core.optimizer import OptimizerConfig
from scape.integrations.megatron import get_megatron_optimizer
from small_gpt import OVERLAP, SPARSE, Run, start

OF_OPTIONS = {
    "membership always": ({"membership": {}}, "'membership' is not one of the options"),
    "lag=0 always": ({"lag": 0}, "lag must be 1 or more"),
    "overlap_backward without overlap_grad_reduce": (
        {"overlap_backward": True},
        "follows overlap_grad_reduce",
    ),
    "save_adamw_state with delay": (
        {"save_adamw_state": True, "delay": 1},
        "save_adamw_state does not work with delay",
    ),
    "save_adamw_state with SparseAdamS": (
        {"save_adamw_state": True, "optimizer_class": scape.SparseAdamS},
        "save_adamw_state needs SparseAdamW",
    ),
}
OF_THE_MODEL = {
    "overlap_grad_reduce with calculate_per_token_loss": ("calculate_per_token_loss", True),
    "overlap_grad_reduce with CUDA graphs": ("cuda_graph_impl", "local"),
}


@pytest.mark.gloo_only("the refusals do not depend on the device")
@on_ranks(1)
def test_every_row_is_refused():
    expect_a_case_per_row("Megatron", [*OF_OPTIONS, *OF_THE_MODEL])
    start()
    for options, message in OF_OPTIONS.values():
        with pytest.raises(ValueError, match=message):
            Run({**SPARSE, **options})
    run = Run(ddp=OVERLAP)
    for name, value in OF_THE_MODEL.values():
        changed = mock.patch.object(run.config, name, value)
        with changed, pytest.raises(ValueError, match=f"{name} .*with overlap_grad_reduce"):
            get_megatron_optimizer(OptimizerConfig(lr=1e-3), run.chunks, scape=SPARSE)
