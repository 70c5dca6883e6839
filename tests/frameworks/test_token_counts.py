# SPDX-License-Identifier: Apache-2.0
"""Trainer's count of all ranks' tokens travels a step ahead, and changes no bit."""

from unittest.mock import patch

import pytest
import torch
import transformers
import workload as w
from forking import on_ranks
from scape.integrations._shared.token_counts import TokenCounts
from scape.integrations.trainer import Trainer
from scripts import training_arguments


class Waiting(Trainer):
    get_batch_samples = transformers.Trainer.get_batch_samples


@pytest.mark.gloo_only("the count travels through the host")
@on_ranks(2)
def test_losses_and_weights_are_those_of_the_usual_count(tmp_path):
    # An epoch has three steps, the last of which has one batch.
    tokens = torch.randint(32, (10 * w.BATCH, 8), generator=torch.Generator().manual_seed(0))
    data = [{"input_ids": row, "labels": row.masked_fill(row < 12, -100)} for row in tokens]

    def train(kind):
        args = training_arguments(tmp_path, max_steps=5, save_strategy="no")
        trainer = kind(w.llama(), args, train_dataset=data)
        trainer.remove_callback(transformers.PrinterCallback)
        with patch.object(trainer.accelerator, "gather", wraps=trainer.accelerator.gather) as waits:
            trainer.train()
        losses = [log["loss"] for log in trainer.state.log_history[:-1]]
        return losses, w.flat(trainer.model.parameters()).tolist(), waits.call_count

    *expected, waits = train(Waiting)
    with patch.object(
        TokenCounts, "_fetch", autospec=True, side_effect=TokenCounts._fetch
    ) as fetch:
        assert train(Trainer) == (*expected, 0) and waits == 5
    # Beside one for each step, the short step repeats one, and the one after it finds no batch.
    assert fetch.call_count == 5 + 2
