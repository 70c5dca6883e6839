# SPDX-License-Identifier: Apache-2.0
"""A parameter that is listed twice, and states of releases that synced every listed entry."""

import copy
import runpy
from pathlib import Path

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    DENSE,
    SPARSE,
    equal_on_all_ranks,
    flat,
    gap,
    mlp,
    no_warning,
    ours,
    theirs,
    train,
)

FIXTURES = Path(__file__).parents[1] / "fixtures"
pytestmark = pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with dupl")


def twice(model):
    return [*model.parameters(), model[0].weight]


@pytest.mark.parametrize("options", [DENSE, SPARSE])
@on_ranks(2)
def test_it_is_stepped_once(options):
    once, model, resumed = mlp(), mlp(), mlp()
    train(once, ours(once, options, max_grad_norm=0.05), 8)
    optimizer = ours(model, options, twice(model), max_grad_norm=0.05)
    train(model, optimizer, 5)
    resumed.load_state_dict(model.state_dict())
    again = ours(resumed, options, twice(resumed), max_grad_norm=0.05)
    again.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    for run in ((model, optimizer), (resumed, again)):
        train(*run, range(5, 8))
        assert torch.equal(flat(run[0]), flat(once))


@on_ranks(2)
def test_it_counts_once_in_the_norm_of_a_second_optimizer():
    def run(repeats):
        model = mlp()
        optimizer = ours(model, params=model[2].parameters(), max_grad_norm=0.05)
        second = theirs(model, [model[0].bias, *[model[0].weight] * repeats])
        optimizer.average_gradients(second)
        train(model, optimizer, 1)
        return optimizer.report()["gradient_norm"]

    assert run(2) == run(1)


@pytest.mark.filterwarnings("ignore:scape. the rank-local")
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("case", ["twice", "ignored"])
@pytest.mark.parametrize("release", ["ea9d5b1", "90aeb4c"])
@on_ranks()
def test_states_of_releases_load(release, case, count):
    make = runpy.run_path(str(FIXTURES / "generate_pytorch.py"))["model_and_parameters"]
    saved = torch.load(FIXTURES / release / "pytorch" / f"{case}.pt", weights_only=True)

    def start():
        model, parameters = make(case)
        model.to(machine.device()).load_state_dict(saved["model"])
        return model, scape.SparseAdamW(parameters, 1e-2, model=model, **DENSE)

    def loss(model, step):
        return model(torch.full((8,), step + dist.get_rank() / 4, device=machine.device())).sum()

    def continued(run):
        with no_warning():
            train(*run, 3, loss)
        assert equal_on_all_ranks(run[0][0])
        return flat(run[0])

    refused = start()
    with pytest.raises(ValueError, match="size"):
        refused[1].load_state_dict({**saved["optimizer"], "param_groups": [{"params": []}]})
    assert torch.equal(continued(refused), continued(start()))

    model, optimizer = start()
    optimizer.load_state_dict(saved["optimizer"])
    exported = optimizer.adamw_state_dict()
    for p, i in zip(optimizer.param_groups[0]["params"], exported["param_groups"][0]["params"]):
        (name,) = (name for name, other in model.named_parameters() if other is p)
        assert gap(exported["state"][i]["exp_avg"], saved["exp_avg"][name]) < 1e-7
        assert exported["state"][i]["step"] == 3

    resumed, from_adamw = start(), start()
    resumed[1].load_state_dict(copy.deepcopy(optimizer.state_dict()))
    from_adamw[1].load_state_dict(exported)
    weights = continued((model, optimizer))
    assert torch.equal(continued(resumed), weights)
    assert gap(continued(from_adamw), weights) < CLOSE
