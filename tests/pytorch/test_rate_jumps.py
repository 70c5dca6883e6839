# SPDX-License-Identifier: Apache-2.0
"""The steps that wait after a jump of the learning rate. tests/optim has the rule's own tests."""

import copy
import math

import machine
import pytest
import scape
import torch
from forking import on_ranks
from reference import flat, loss, mlp, no_warning, ours, step_on, theirs, train
from regrouping import Member
from torch import nn

RECIPE = {"damping": 8, "delay": 1, "ramp_steps": 0}
LOW, HIGH, JUMP = 1e-4, 3e-3, 34
on_host = pytest.mark.gloo_only("decided on the host")


def waiting_steps(model, optimizer, steps):
    """The last group's rate jumps. Returns the steps that have applied their own update."""
    waited = []
    for step in steps:
        optimizer.param_groups[-1]["lr"] = LOW if step < JUMP else HIGH
        train(model, optimizer, [step])
        if optimizer.report()["step"] == step:
            waited.append(step)
    return waited


@pytest.mark.parametrize("options", [{}, {"overlap_backward": True}], ids=str)
@on_ranks(2)
def test_64_steps_after_a_jump_apply_their_own_update(options):
    """The gradients come from a third model, so the delay decides only when an update arrives."""
    model, twin, fixed = mlp(), mlp(), mlp()
    optimizer = ours(model, {**RECIPE, **options})
    undelayed = ours(twin, {**RECIPE, **options, "delay": 0})
    with no_warning():
        for step in range(JUMP + 66):
            for each in optimizer, undelayed:
                each.param_groups[0]["lr"] = LOW if step < JUMP else HIGH
            before = flat(twin)
            gradients = torch.autograd.grad(loss(fixed, step), [*fixed.parameters()])
            for net, each in (model, optimizer), (twin, undelayed):
                step_on(sum((p * g).sum() for p, g in zip(net.parameters(), gradients)), each)
            assert torch.equal(flat(model), flat(twin) if JUMP <= step < JUMP + 64 else before)
        optimizer.deliver()


@on_host
@pytest.mark.parametrize("damping", [8, 0])
@on_ranks(2)
def test_one_group_pauses_the_delay_of_a_damped_run(damping):
    model = mlp()
    groups = [{"params": model[i].parameters()} for i in (0, 2)]
    optimizer = ours(model, RECIPE, groups, damping=damping)
    assert waiting_steps(model, optimizer, range(37)) == ([34, 35, 36] if damping else [])
    optimizer.deliver()


@on_host
@on_ranks(2)
def test_a_resumed_run_sees_a_jump_and_ends_its_pause_in_time():
    model, other = mlp(), mlp()
    optimizer, resumed = ours(model, RECIPE), ours(other, RECIPE)
    waiting_steps(model, optimizer, range(JUMP))
    for steps in range(JUMP, 40), range(40, 100):
        state = copy.deepcopy(optimizer.state_dict())
        resumed.deliver()
        other.load_state_dict(model.state_dict())
        resumed.load_state_dict(state)
        for each in (model, optimizer), (other, resumed):
            assert waiting_steps(*each, steps) == [t for t in steps if t < JUMP + 64]
        assert torch.equal(flat(model), flat(other))
    optimizer.deliver(), resumed.deliver()


@on_host
@on_ranks(2)
def test_a_newcomer_ends_the_pause_with_the_others():
    member = Member(RECIPE)
    if member.regroup([1]) is not None:
        waiting_steps(member.model, member.optimizer, range(40))
    member.regroup([0, 1])
    assert waiting_steps(member.model, member.optimizer, range(40, 100)) == [*range(40, JUMP + 64)]
    member.optimizer.deliver()
    member.compare([0, 1])


@on_ranks(2)
def test_an_overflow_in_the_pause_skips_one_step_and_halves_the_scale_once():
    model = mlp()
    optimizer, scaler = ours(model, RECIPE), scape.GradScaler(machine.device().type)
    waiting_steps(model, optimizer, range(JUMP + 1))
    scale, changed = scaler.get_scale(), []
    for step in range(4):
        before = flat(model)
        step_on(loss(model, step) * (math.inf if step == 1 else 1), optimizer, scaler)
        changed.append(not torch.equal(flat(model), before))
    assert changed == [True, False, True, True]
    assert scaler.get_scale() == scale / 2 and optimizer.report()["skipped_steps"] == 1


@on_host
@on_ranks(1)
def test_a_thirtyfold_jump_ends_at_the_loss_of_adamw():
    """A small Transformer learns text in which a token depends on the last and the third last."""
    random = torch.Generator().manual_seed(0)
    near, far = 2 * torch.randn(2, 40, 40, generator=random)
    text = torch.randint(40, (13_000, 13), generator=random)
    for t in range(3, 13):
        odds = (near[text[:, t - 1]] + far[text[:, t - 3]]).softmax(1)
        text[:, t] = odds.multinomial(1, generator=random)[:, 0]

    def text_loss(model, rows):
        tokens, positions, *layers, head = model
        hidden = tokens(rows[:, :-1]) + positions.weight
        for layer in layers:
            hidden = layer(hidden, nn.Transformer.generate_square_subsequent_mask(12))
        logits = head(nn.functional.layer_norm(hidden, (64,)))
        return nn.functional.cross_entropy(logits[:, 2:].flatten(0, 1), rows[:, 3:].flatten())

    def final_loss(make_optimizer):
        torch.manual_seed(0)
        shape = {"batch_first": True, "norm_first": True}
        layers = [nn.TransformerEncoderLayer(64, 4, 128, 0, **shape) for _ in range(2)]
        tables = nn.Embedding(40, 64), nn.Embedding(12, 64)
        model = nn.ModuleList([*tables, *layers, nn.Linear(64, 40)])
        for matrix in (p for p in model.parameters() if p.dim() > 1):
            nn.init.normal_(matrix, std=0.02)
        optimizer, batches = make_optimizer(model), text.split(32)
        for step in range(350):
            optimizer.param_groups[0]["lr"] = 3e-4 if step < 150 else 9e-3 * (350 - step) / 200
            train(model, optimizer, [step], lambda m, t: text_loss(m, batches[t]), clip=1.0)
        if isinstance(optimizer, scape.SparseAdamW):
            optimizer.deliver()
        return text_loss(model, text[-1000:]).item()

    adam = {"eps": 1e-8, "weight_decay": 0.01}
    recipe = {"recipe": "recommended", "max_grad_norm": 1.0}
    dense = final_loss(lambda model: theirs(model, **adam))
    with no_warning():
        assert final_loss(lambda model: ours(model, recipe, **adam)) < 1.05 * dense
