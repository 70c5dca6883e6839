# SPDX-License-Identifier: Apache-2.0
"""What scape's step decides for a second optimizer ends with the gradients that it was for."""

import pytest
import torch
from forking import on_ranks
from reference import equal_on_all_ranks, flat, loss, mlp, ours, theirs


@pytest.mark.parametrize("broken, set_to_none", [(False, True), (False, False), (True, True)])
@on_ranks(2)
def test_new_gradients_are_averaged_and_not_skipped(broken, set_to_none):
    model = mlp()
    optimizer = ours(model, params=model[2].parameters(), max_grad_norm=1.0)
    second = theirs(model, model[0].parameters())
    optimizer.average_gradients(second)
    (loss(model, 0) * (torch.inf if broken else 1)).backward()
    optimizer.step()
    model.zero_grad(set_to_none)

    before = flat(model[0])
    loss(model, 1).backward()
    second.step()
    assert not torch.equal(flat(model[0]), before)
    assert equal_on_all_ranks(model)
