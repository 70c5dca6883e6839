# SPDX-License-Identifier: Apache-2.0
"""Block top-k."""

from __future__ import annotations

import machine
import pytest
import scape
import torch
from forking import on_ranks


@on_ranks(2)
def test_a_step_changes_whole_blocks():
    weight = torch.nn.Parameter(torch.zeros(64, 160, device=machine.device()))
    with pytest.raises(ValueError, match="block_length is 4, expected 1, 8 or 16"):
        scape.SparseAdamW([weight], ramp_steps=0, block_length=4)
    for kind, length in (scape.SparseAdamW, 8), (scape.SparseAdamS, 16):
        optimizer = kind([weight], ramp_steps=0, wire="float32", block_length=length)
        for _ in range(3):
            before, weight.grad = weight.clone(), torch.randn_like(weight)
            optimizer.step()
        changed = (weight != before).view(-1, length).sum(1)
        assert changed.unique().tolist() == [0, length]
        assert changed.sum() == weight.numel() // 10
