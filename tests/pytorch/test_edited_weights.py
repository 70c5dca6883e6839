# SPDX-License-Identifier: Apache-2.0
"""Scripts that edit weights between steps lose no update, and no damping that harms them."""

import copy
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import equal_on_all_ranks, flat, gap, mlp, no_warning, nodes_mesh, ours, train
from regrouping import Member
from scape._model.parameters import local
from test_delay import OVERLAP
from torch import nn
from torch.distributed import fsdp
from torch.nn import functional

DAMPED = {"density": 0.1, "damping": 4, "delay": 1}
UNDAMPED = {"damping": 0, "ramp_steps": 0}
NODES = {"ranks_per_node": 2}
same_on_gpus = pytest.mark.gloo_only("test_a_mask_in_a_hook covers GPUs")


def mask(w):
    w[..., ::2] = 0


def clamp(w):
    w.clamp_(-0.05, 0.05)


def normalize(w):
    w.copy_(0.3 * functional.normalize(w, dim=-1))


def center(w):
    w.sub_(w.mean(-1, keepdim=True))


def add_noise(w):
    w.add_(torch.randn_like(w), alpha=1e-3)


def perturb_and_restore(w):
    w.add_(0.01).sub_(0.01)


def decay(w):
    w.mul_(0.999)


def undamped(optimizer):
    """The names of the matrices that the engines do not damp."""
    return {
        p.name
        for each in optimizer._replica.parameter_sets
        for i, p in enumerate(each.parameters)
        if p.tensor.dim() > 1 and not each.is_damped(i)
    }


def lookahead():
    slow = {}
    return lambda w: w.copy_(slow.setdefault(w.data_ptr(), w.clone()).lerp_(w, 0.5))


def run(model, optimizer, steps, edit, when, tensors=None):
    """Asserts that every step's update arrives."""
    for step in range(steps):
        before = flat(model)
        train(model, optimizer, [step])
        assert gap(model, before) > 0 or step == 0, step
        for p in tensors or model.parameters() if step in when else ():
            edit(local(p.data))
    optimizer.deliver()


def periodic_edits():
    cases = [(mask, UNDAMPED), (clamp, {**UNDAMPED, **OVERLAP}), (normalize, UNDAMPED)]
    cases += [(lookahead(), options) for options in ({}, OVERLAP, NODES)]
    for edit, options in cases:
        with no_warning():
            model = mlp()
            run(model, optimizer := ours(model, DAMPED, **options), 21, edit, range(2, 21, 3))
        assert equal_on_all_ranks(model) and ("damping" in options or not undamped(optimizer))


def harmless_edits():
    for edit in add_noise, perturb_and_restore, decay, mask:
        optimizer = ours(model := mlp(), DAMPED)
        run(model, optimizer, 17, edit, [5] if edit is mask else range(17))
        assert not undamped(optimizer), edit


def a_restore_among_edits():
    model, edit = mlp(), lookahead()
    run(model, optimizer := ours(model, DAMPED), 7, edit, [1, 3, 5])
    for saved in copy.deepcopy(model), mlp().apply(reinitialize):
        train(model, optimizer, 3)
        model.load_state_dict(saved.state_dict())
        train(model, optimizer, 1)
        assert gap(model, saved) == 0


def reinitialize(module):
    if isinstance(module, nn.Linear):
        module.reset_parameters()


@same_on_gpus
@pytest.mark.parametrize(
    "case",
    [periodic_edits, harmless_edits, a_restore_among_edits],
)
def test_only_a_replacement_drops_a_step(ranks, case):
    ranks(2, case)


def constraints():
    cases = [(mask, 3, OVERLAP), (clamp, 1, NODES), (normalize, 2, {"delay": 0}), (center, 1, {})]
    for edit, period, options in cases:
        model = mlp().to(torch.bfloat16 if edit is clamp else torch.float32)
        with no_warning():
            run(model, optimizer := ours(model, DAMPED, **options), 34, edit, range(0, 34, period))
        assert undamped(optimizer) == {"0.weight", "2.weight"} and equal_on_all_ranks(model)


def after_a_calm_start():
    with mock.patch("scape._watch.constraint_watch.CALM_STEPS", 3):
        run(model := mlp(), optimizer := ours(model, DAMPED), 65, mask, range(10, 65))
    assert undamped(optimizer) == {"0.weight", "2.weight"}


def one_of_many_and_late():
    model = nn.Sequential(*(mlp() for _ in range(10)))
    run(model, optimizer := ours(model, DAMPED), 65, mask, range(35, 65), [model[7][2].weight])
    assert undamped(optimizer) == {"7.2.weight"}


def masked_first_layer(model, optimizer, steps):
    for step in steps:
        train(model, optimizer, [step])
        mask(model[0].weight.data)


def after_a_resume():
    for options in {}, OVERLAP:
        optimizer = ours(model := mlp(), DAMPED, **options)
        masked_first_layer(model, optimizer, range(20))
        resumed = ours(twin := copy.deepcopy(model), DAMPED, **options)
        resumed.load_state_dict(optimizer.state_dict())
        assert undamped(resumed) == {"0.weight"}
        for pair in (model, optimizer), (twin, resumed):
            masked_first_layer(*pair, range(20, 40))
        assert gap(model, twin) == 0


def after_unfreezing():
    model = mlp()
    model[2].requires_grad_(False)
    masked_first_layer(model, optimizer := ours(model, DAMPED), range(9))
    model[2].requires_grad_(True)
    train(model, optimizer, [9])
    assert undamped(optimizer) == {"0.weight"}


def for_a_newcomer():
    member = Member(DAMPED)
    masked_first_layer(member.model, member.optimizer, range(0 if member.replica else 9))
    member.regroup([0, 1])
    assert undamped(member.optimizer) == {"0.weight"}
    member.train(2)
    member.compare([0, 1])


@same_on_gpus
@pytest.mark.parametrize(
    "case",
    [
        constraints,
        after_a_calm_start,
        one_of_many_and_late,
        after_a_resume,
        after_unfreezing,
        for_a_newcomer,
    ],
)
def test_constrained_matrices_are_not_damped(ranks, case):
    ranks(2, case)


@same_on_gpus
@pytest.mark.parametrize("is_tied", [False, True])
@on_ranks(2)
def test_all_copies_of_a_matrix_are_damped_alike(is_tied):
    model, world = mlp(), dist.group.WORLD
    alone = [dist.new_group([rank]) for rank in (0, 1)][dist.get_rank()]
    stages = {"tied": {world: ["0.weight"]}, "pipeline_group": world}
    options = {**stages, "process_group": alone} if is_tied else {}
    optimizer = ours(model, DAMPED, delay=0, **options)
    if dist.get_rank() == 1:
        sets = optimizer._replica.parameter_sets
        found = (p for each in sets for p in each.parameters if p.name == "0.weight")
        optimizer._replica.audit.suspects.update(found)
    train(model, optimizer, 1)
    assert undamped(optimizer) == {"0.weight"}


def masked_by_a_hook(options, model=None):
    model = model or mlp()
    optimizer, weight = ours(model, DAMPED, **options), model[0].weight
    optimizer.register_step_post_hook(lambda *_: mask(local(weight.data)))
    train(model, optimizer, 18)
    assert undamped(optimizer) == {"0.weight"}
    for end in optimizer.deliver, optimizer.flush:
        masked, other = flat(weight), flat(model[2])
        end()
        assert gap(weight, masked) == 0 < gap(model[2], other) and not masked[::2].any()


def test_a_mask_in_a_hook(ranks):
    ranks(2, masked_by_a_hook, OVERLAP)


@same_on_gpus
@on_ranks(4)
def test_with_fsdp2():
    mesh = nodes_mesh()
    options = {"process_group": mesh["between"].get_group()}
    first, second = mlp(), mlp()
    for model in first, second:
        fsdp.fully_shard(model, mesh=mesh["within"])
    masked_by_a_hook(options, first)
    with no_warning():
        run(second, ours(second, DAMPED, **options, **OVERLAP), 9, lookahead(), [2, 5, 8])
    assert equal_on_all_ranks(first) and equal_on_all_ranks(second)
