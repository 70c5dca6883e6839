# SPDX-License-Identifier: Apache-2.0
"""Each rank shortens its own rows of an embedding with max_norm. The other layers stay equal."""

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import batch, equal_on_all_ranks, nodes_mesh, scape_warnings, train
from test_edited_weights import DAMPED, NODES, OVERLAP
from torch import nn
from torch.distributed import fsdp


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.users = nn.Embedding(200, 16, max_norm=1)
        self.items = nn.EmbeddingBag(200, 16, max_norm=3, norm_type=1)
        self.score = nn.Linear(16, 8)
        self.to(machine.device())

    def loss(self, step):
        ids = (1e4 * batch(step)).long() % 200
        return (self.score(self.users(ids[:, 0]) + self.items(ids[:, 1:3])) - 1).square().mean()


@pytest.mark.gloo_only("the tables are broadcast like the initial weights")
@pytest.mark.parametrize(
    ("count", "options", "steps"),
    [(2, {}, 130), (2, OVERLAP, 6), (2, {"delay": 0, **OVERLAP}, 6), (4, NODES, 6)],
)
@on_ranks()
def test_it_trains_without_a_warning(count, options, steps):
    """The engines compare the ranks' weights at the start, after a load and for a new density."""
    model = Recommender()
    tables = {"params": [model.users.weight, model.items.weight]}
    groups = [tables, {"params": model.score.parameters()}]
    optimizer = scape.SparseAdamW(groups, 3e-2, model=model, **{**DAMPED, **options})
    first = model.loss(0)
    with scape_warnings() as texts:
        train(model, optimizer, steps, Recommender.loss)
        optimizer.load_state_dict(optimizer.state_dict())
        train(model, optimizer, [200, 201, 202], Recommender.loss)
        optimizer.param_groups[0]["density"] = 0.2
        train(model, optimizer, [203, 204], Recommender.loss)
        optimizer.deliver()
    assert equal_on_all_ranks(model.score) and model.loss(0) < 0.8 * first
    assert not texts


@pytest.mark.gloo_only("the tables are broadcast like the initial weights")
@on_ranks(2)
def test_only_a_declared_table_may_differ():
    model = Recommender()
    with pytest.raises(RuntimeError, match="different '0.0', '0.1'.* pass the model as model="):
        train(model, scape.SparseAdamW(model.parameters(), **DAMPED), 1, Recommender.loss)

    model = Recommender()
    optimizer = scape.SparseAdamW(model.parameters(), model=model, **DAMPED)
    train(model, optimizer, 5, Recommender.loss)
    model.score.weight.data *= 1 + dist.get_rank()  # Its rows differ only in their lengths too.
    with pytest.raises(RuntimeError, match="the ranks have different 'score.weight'"):
        train(model, optimizer, 8, Recommender.loss)


@pytest.mark.gloo_only("FSDP2 hides the edit from the optimizer")
@on_ranks(4)
def test_with_fsdp2():
    """FSDP2 renormalizes a gathered copy, so the shards stay equal."""
    mesh = nodes_mesh()
    model = Recommender()
    fsdp.fully_shard(model, mesh=mesh["within"])
    fsdp.register_fsdp_forward_method(model, "loss")
    options = {**DAMPED, **OVERLAP, "process_group": mesh["between"].get_group()}
    optimizer = scape.SparseAdamW(model.parameters(), 3e-2, model=model, **options)
    with scape_warnings() as texts:
        train(model, optimizer, 12, lambda model, step: model.loss(step))
        optimizer.deliver()
    assert not texts and equal_on_all_ranks(model)
    assert model.loss(0) < 0.8 * Recommender().loss(0)
