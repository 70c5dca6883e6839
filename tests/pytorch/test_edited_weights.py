# SPDX-License-Identifier: Apache-2.0
"""Scripts that edit weights between steps lose no update, and hear where damping harms them."""

import copy
from unittest import mock

import machine
import pytest
import torch
from reference import equal_on_all_ranks, flat, gap, mlp, no_warning, one_warning, ours, train
from scape._model.parameters import local
from test_delay import OVERLAP
from torch import nn
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn import functional

DAMPED = {"density": 0.1, "damping": 4, "delay": 1}
UNDAMPED = {"damping": 0, "ramp_steps": 0}
NODES = {"ranks_per_node": 2}
SWITCH = '"damping": 0'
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
            run(model := mlp(), ours(model, DAMPED, **options), 21, edit, range(2, 21, 3))
        assert equal_on_all_ranks(model)


def harmless_edits():
    for edit, when in (add_noise, range(15)), (perturb_and_restore, range(15)), (mask, [5]):
        with no_warning():
            run(model := mlp(), ours(model, DAMPED), 15, edit, when)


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
        with one_warning("of '0.weight', '2.weight', and", SWITCH):
            run(model, ours(model, DAMPED, **options), 30, edit, range(0, 30, period))


def after_a_calm_start():
    with mock.patch("scape._watch.constraint_watch.CALM_STEPS", 3), one_warning(SWITCH):
        run(model := mlp(), ours(model, DAMPED), 40, mask, range(10, 40))


def one_of_many_and_late():
    model = nn.Sequential(*(mlp() for _ in range(10)))
    with one_warning("of '7.2.weight', and", SWITCH):
        run(model, ours(model, DAMPED), 50, mask, range(35, 50), [model[7][2].weight])


def with_the_switch():
    model = mlp()
    first, *others = model.parameters()
    groups = [{"params": [first], "damping": 0}, {"params": others}]
    with no_warning():
        run(model, ours(model, DAMPED, groups), 12, mask, range(12), [first])


@same_on_gpus
@pytest.mark.parametrize(
    "case", [constraints, after_a_calm_start, one_of_many_and_late, with_the_switch]
)
def test_one_warning_names_the_damped_constraints(ranks, case):
    ranks(2, case)


def masked_by_a_hook(options, model=None):
    model = model or mlp()
    optimizer, weight = ours(model, DAMPED, **options), model[0].weight
    optimizer.register_step_post_hook(lambda *_: mask(local(weight.data)))
    with one_warning("'0.weight'", SWITCH):
        train(model, optimizer, 6)
        for end in optimizer.deliver, optimizer.flush:
            masked, other = flat(weight), flat(model[2])
            end()
            assert gap(weight, masked) == 0 < gap(model[2], other) and not masked[::2].any()


def test_a_mask_in_a_hook(ranks):
    ranks(2, masked_by_a_hook, OVERLAP)


def sharded():
    mesh = init_device_mesh(machine.device().type, (2, 2), mesh_dim_names=("between", "within"))
    options = {"process_group": mesh["between"].get_group()}
    first, second = mlp(), mlp()
    for model in first, second:
        fsdp.fully_shard(model, mesh=mesh["within"])
    masked_by_a_hook(options, first)
    with no_warning():
        run(second, ours(second, DAMPED, **options, **OVERLAP), 9, lookahead(), [2, 5, 8])
    assert equal_on_all_ranks(first) and equal_on_all_ranks(second)


@same_on_gpus
def test_with_fsdp2(ranks):
    ranks(4, sharded)
