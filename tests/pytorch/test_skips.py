# SPDX-License-Identifier: Apache-2.0
"""A run that only skips."""

import torch.distributed as dist
from forking import on_ranks
from reference import SPARSE, mlp, no_warning, ours, scape_warnings, train


def not_finite_on_rank_0(model, step):
    return sum(p.sum() for p in model.parameters()) * (1.0 if dist.get_rank() else float("nan"))


@on_ranks(2)
def test_a_run_that_only_skips_warns_on_every_rank():
    model = mlp()
    optimizer = ours(model, SPARSE)
    with no_warning():
        train(model, optimizer, 63, not_finite_on_rank_0)
        optimizer.report()
    with scape_warnings() as texts:
        train(model, optimizer, 1, not_finite_on_rank_0)
        optimizer.report()  # waits for a GPU
    who, what = texts
    assert who.endswith("in the gradient of rank 0") and "64 steps in a row were skipped" in what
