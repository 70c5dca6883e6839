# SPDX-License-Identifier: Apache-2.0
"""Tensors whose elements are not in memory are refused by name, and work once they are back."""

import copy
from contextlib import contextmanager, nullcontext
from functools import partial

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import ADAM, SPARSE, equal_on_all_ranks, flat, loss, mlp, no_warning, ours, train
from torch import nn
from torch.distributed.fsdp import fully_shard

OVERLAP = {**SPARSE, "overlap_backward": True}


@contextmanager
def resized(tensor, share):
    storage = getattr(tensor, "_local_tensor", tensor).untyped_storage()
    values = storage.clone()
    storage.resize_(int(share * values.nbytes()))
    yield
    storage.resize_(values.nbytes())
    storage.copy_(values)


def freed(tensor):
    return resized(tensor, 0)


def shrunk(tensor):
    return resized(tensor, 0.99)


@contextmanager
def replaced(tensor, data):
    values, tensor.data = tensor.data, data
    yield
    tensor.data = values


def emptied(tensor):
    return replaced(tensor, tensor.new_empty(0))


@contextmanager
def view_of_freed(tensor):
    """Its address is not null."""
    whole = tensor.new_zeros(2, *tensor.shape)
    with replaced(tensor, whole[1]), freed(whole):
        yield


@contextmanager
def shrunk_with_gaps(tensor):
    """The storage still has as many bytes as the elements take."""
    whole = tensor.new_zeros(*tensor.shape, 2)
    with replaced(tensor, whole[..., 0]), resized(whole, 0.75):
        yield


WAYS = {
    freed: "storage was freed",
    shrunk: "was resized",
    emptied: r"shape \(0,\)",
    view_of_freed: "storage was freed",
    shrunk_with_gaps: "was resized",
}


def refused(name, problem="storage was freed", error=RuntimeError):
    return pytest.raises(error, match=f"^scape.*'{name}'.*{problem}.*offloaded")


def refused_steps(make, victims):
    """`make` returns a model and its optimizers. Refusals leave no trace in the run."""
    ends = []
    for disturbed in False, True:
        model, *optimizers = make()
        for step, (way, problem) in enumerate(WAYS.items()):
            loss(model, step).backward()
            for name in victims if disturbed else ():
                owner = name.removesuffix(".grad")
                p = model.get_parameter(owner)
                with way(p if name == owner else p.grad), refused(owner, problem):
                    optimizers[0].step()
            for optimizer in optimizers:
                optimizer.step()
            model.zero_grad()
        ends.append(flat(model))
    assert torch.equal(*ends)


def with_options(options):
    def make():
        model = mlp()
        return model, ours(model, options, max_grad_norm=1)

    return make


@on_ranks(2)
def test_a_refused_step_works_once_weights_and_gradients_are_back():
    for options in SPARSE, {**SPARSE, "residual_dtype": "bfloat16"}:
        refused_steps(with_options(options), ["0.weight", "2.bias.grad", "2.weight.grad"])
    for options in OVERLAP, {**SPARSE, "ranks_per_node": 2}:
        refused_steps(with_options(options), ["2.weight"])


@on_ranks(2)
def test_rank_local_parameters_and_those_of_other_optimizers():
    def with_follower(options):
        model = mlp()
        other = ours(model, options, model[2].parameters())
        return model, ours(model, options, model[0].parameters(), also_steps=other)

    def with_second(options):
        model = mlp()
        first = ours(model, options, model[0].parameters(), max_grad_norm=1)
        second = torch.optim.SGD(model[2].parameters(), 0.1)
        with freed(model[2].weight), refused("2.weight"):
            first.average_gradients(second)
        first.average_gradients(second)
        return model, first, second

    both = ["2.weight", "2.weight.grad"]
    for options in SPARSE, OVERLAP:
        refused_steps(with_options({**options, "rank_local": "2.*"}), both)
        refused_steps(partial(with_follower, options), both[:1] if options is OVERLAP else both)
    refused_steps(partial(with_second, OVERLAP), ["2.weight.grad"])

    model, first, second = with_second(SPARSE)
    loss(model, 0).backward()
    for optimizer in first, second:
        before = flat(model)
        with freed(model[2].weight), refused("2.weight"):
            optimizer.step()
        assert torch.equal(flat(model), before)
        optimizer.step()
    assert equal_on_all_ranks(model)


@on_ranks(2)
def test_flush_save_and_load():
    for options in SPARSE, OVERLAP:
        ends = []
        for disturbed in False, True:
            model = mlp()
            optimizer = ours(model, options)
            train(model, optimizer, 3)
            if disturbed:
                with freed(model[0].weight):
                    with refused("0.weight"):
                        optimizer.flush()
                    optimizer.load_state_dict(optimizer.state_dict())  # neither reads weights
                with emptied(model[0].weight):
                    for save in optimizer.state_dict, optimizer.adamw_state_dict:
                        with refused("0.weight", "shape"):
                            save()
            optimizer.flush()
            ends.append(flat(model))
        assert torch.equal(*ends)

    model = mlp()
    optimizer = ours(model, SPARSE, rank_local="2.*")
    train(model, optimizer, 2)
    state = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, 1)
    for way, problem in WAYS.items():
        with way(model[2].weight), refused("2.weight", problem):
            optimizer.state_dict()
    before = flat(model)
    with resized(model[2].weight, dist.get_rank() != 1), refused("2.weight", error=ValueError):
        optimizer.load_state_dict(state)
    assert torch.equal(flat(model), before) and optimizer.report()["step"] == 2
    optimizer.load_state_dict(state)
    assert not torch.equal(flat(model), before)


@on_ranks(2)
def test_weights_may_be_offloaded_while_their_gradients_are_sent():
    ends = []
    for way in nullcontext, freed:
        model = mlp()
        optimizer = ours(model, OVERLAP)
        for step in range(3):
            value = loss(model, step)
            with way(model[0].weight), way(model[2].bias):  # which the backward pass does not read
                value.backward()
            optimizer.step()
        ends.append(flat(model))
    assert torch.equal(*ends)


@on_ranks(1)
def test_adamw_moments_do_not_follow_a_new_memory_order():
    model = mlp()
    optimizer = ours(model)
    train(model, optimizer, 2)
    before = optimizer.adamw_state_dict()
    model[0].weight.data = model[0].weight.data.T.contiguous().T
    torch.testing.assert_close(optimizer.adamw_state_dict()["state"], before["state"])
    optimizer.load_state_dict(before)
    model[0].weight.data = model[0].weight.data.contiguous()
    torch.testing.assert_close(optimizer.adamw_state_dict()["state"], before["state"])


def with_extras():
    """With a parameter that the optimizer is not given, and a buffer."""
    model = mlp()
    trained = [*model.parameters()]
    model.foreign = nn.Parameter(torch.ones(64, device=machine.device()))
    model.register_buffer("counts", torch.ones(64, device=machine.device()))
    return model, trained


@on_ranks(2)
def test_construction_is_refused_on_all_ranks():
    model, trained = with_extras()
    for name, tensor in (
        ("0.weight", trained[0]),
        ("foreign", model.foreign),
        ("counts", model.counts),
    ):
        with resized(tensor, dist.get_rank() != 1), refused(name, error=ValueError):
            ours(model, params=trained)
    model.counts = model.counts.to("meta" if dist.get_rank() else machine.device())
    with pytest.raises(ValueError, match="^scape.*on the meta device is .*counts"):
        ours(model, params=trained)
    model.counts = model.counts.to("meta")
    with no_warning():
        train(model, ours(model, params=trained), 2)
    assert equal_on_all_ranks(model)
    if machine.on_gpu():
        model.counts = torch.ones(3)
        with pytest.raises(ValueError, match="^scape.*'counts'.* is on cpu"):
            ours(model, params=trained)


@on_ranks(2)
def test_the_audit_leaves_out_what_is_offloaded_unless_it_is_broadcast():
    model, trained = with_extras()
    optimizer = ours(model, params=trained)
    for way in freed, view_of_freed, emptied:
        for away in (0, 1), (1,):
            optimizer._replica.audit.restart()
            if dist.get_rank() not in away:
                with no_warning():
                    train(model, optimizer, 1)
                continue
            with no_warning(), way(model.foreign), freed(model.counts):
                train(model, optimizer, 1)

    model.counts += dist.get_rank()
    train(model, optimizer, 1)
    assert model.counts.eq(1).all()
    model.counts += dist.get_rank()
    before = flat(model)
    loss(model, 0).backward()
    with freed(model.counts), refused("counts"):
        optimizer.step()
    assert torch.equal(flat(model), before)
    optimizer.step()
    assert model.counts.eq(1).all()


class WithMainGrad(scape.SparseAdamW):
    _gradient_name = "main_grad"


@on_ranks(1)
def test_a_trainers_own_gradient_buffers():
    def run(change):
        model = mlp().bfloat16()
        model[2].weight.data = model[2].weight.data.T.contiguous().T
        optimizer = WithMainGrad(model.parameters(), model=model, **ADAM, **SPARSE)
        loss(model, 0).backward()
        for p in model.parameters():
            p.main_grad, p.grad = p.grad.float() * 1.001, None
        change(model, optimizer)
        optimizer.step()
        return flat(model)

    def contiguous(model, _):
        model[2].weight.main_grad = model[2].weight.main_grad.contiguous()

    def with_gaps(model, _):
        model[0].weight.main_grad = model[0].weight.main_grad.repeat_interleave(2, 1)[:, ::2]

    def on_host(model, _):
        model[0].weight.main_grad = model[0].weight.main_grad.cpu()

    def refusals(model, optimizer):
        p = model[0].weight
        good = p.main_grad
        for way, problem in WAYS.items():
            with way(good), refused("0.weight", problem):
                optimizer.step()
        for p.main_grad, problem in (good.to("meta"), "meta"), (good[:1], "shape"):
            with refused("0.weight", problem):
                optimizer.step()
        p.main_grad = good.double()
        with pytest.raises(RuntimeError, match="^scape: main_grad .*'0.weight' is torch.float64"):
            optimizer.step()
        del p.main_grad
        with pytest.raises(RuntimeError, match="^scape: parameter '0.weight' has no main_grad"):
            optimizer.step()
        p.main_grad = good

    expected = run(lambda *_: None)
    for change in contiguous, with_gaps, on_host, refusals:
        assert torch.equal(run(change), expected), change.__name__


@on_ranks(1)
def test_one_gradient_is_checked_without_its_weight_and_leaves_autograd():
    model = mlp()
    table = ours(model)._replica.parameter_sets[0].table
    p = model[0].weight
    i = [q.tensor is p for q in table.parameters].index(True)
    sparse = [] if machine.on_gpu() else [(2 * p).to_sparse()]  # the emulator lacks its kernels
    for gradient in 2 * p, (2 * p).T.contiguous().T, *sparse:
        p.grad, expected = gradient, 2 * p.detach()
        with freed(p):
            found = table.gradient(i)
        assert torch.equal(found, expected) and found.is_contiguous() and not found.requires_grad
    p.grad = torch.ones_like(p)
    for way, problem in WAYS.items():
        with way(p.grad), refused("0.weight", problem):
            table.gradient(i)


@on_ranks(2)
def test_fsdp2():
    alone, _ = dist.new_subgroups(1)
    mesh = dist.init_device_mesh(machine.device().type, (2,))
    model = mlp()
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = ours(model, process_group=alone)
    loss(model, 0).backward()
    before = flat(model)
    for tensor in model[0].bias, model[0].bias.grad:
        with freed(tensor), refused("0.bias"):
            optimizer.step()
    assert torch.equal(flat(model), before)
    optimizer.step()
    assert not torch.equal(flat(model), before)

    model.zero_grad()
    with torch.no_grad():
        loss(model, 0)  # which leaves the root's parameters gathered
    optimizer = ours(model, process_group=alone)
    loss(model, 0).backward()
    with pytest.raises(RuntimeError, match="^scape: parameter '2.weight'.*FSDP2.*reshard"):
        optimizer.step()


@pytest.mark.gpu_only
@on_ranks(1)
def test_weights_and_gradients_that_move_to_the_host_are_trained_there():
    ends = []
    for device in machine.device(), "cpu":
        model = mlp()
        optimizer = ours(model, SPARSE)
        for step in range(2):
            loss(model, step).backward()
            model.to(device)
            optimizer.step()
            model.to(machine.device()).zero_grad()
        ends.append(flat(model))
    assert torch.equal(*ends)
