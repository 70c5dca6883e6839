# SPDX-License-Identifier: Apache-2.0
"""With the README's call, loops that were written for DDP are right, or are refused by name."""

import copy
import math

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    DENSE,
    average,
    batch,
    equal_on_all_ranks,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    ours,
    theirs,
    train,
)
from torch import nn
from torch.nn.utils import clip_grad_norm_

RECIPE = {"recipe": "recommended", "ramp_steps": 2}
OVERLAP = {"overlap_backward": True, "buckets": 2}


def final_weights(script, options=RECIPE):
    optimizer = ours(model := mlp(), options)
    with no_warning():
        script(model, optimizer)
        optimizer.deliver()
    assert equal_on_all_ranks(model)
    return flat(model)


@on_ranks(2)
def test_a_script_may_read_change_accumulate_and_discard_gradients():
    def careful(model, optimizer):
        for step in range(5):
            (loss(model, step) / 2).backward()
            (loss(model, step + 9) / 2).backward()
            optimizer.step()
            optimizer.zero_grad()

    def busy(model, optimizer):
        for step in range(5):
            (1e6 * loss(model, 99)).backward()  # The script thinks better of this batch.
            (optimizer if step % 2 else model).zero_grad(set_to_none=step < 3)
            twin = copy.deepcopy(model)
            for each in model, twin:
                loss(each, step).backward()
                loss(each, step + 9).backward()
            assert (
                gap((p.grad for p in model.parameters()), (p.grad for p in twin.parameters())) == 0
            )
            for p in model.parameters():
                p.grad = p.grad / 2
            optimizer.step()
            assert all(p.grad is not None for p in model.parameters())

    assert torch.equal(final_weights(careful), final_weights(busy))


@on_ranks(2)
def test_two_passes_per_step_match_adamw_or_are_refused_with_the_overlap():
    def script(model, optimizer, step):
        for i in range(3):
            loss(model, i).backward()
            moves = [0.05 * p.grad.sign() for p in model.parameters()]
            kept = [p.detach().clone() for p in model.parameters()]
            torch._foreach_add_([p.data for p in model.parameters()], moves)
            optimizer.zero_grad()
            loss(model, i).backward()
            torch._foreach_copy_([p.data for p in model.parameters()], kept)
            step()
            optimizer.zero_grad()

    model, twin = mlp(), mlp()
    sparse, dense = ours(model, DENSE, recipe="recommended"), theirs(twin)
    script(model, sparse, sparse.step)
    script(twin, dense, lambda: (average(twin.parameters()), dense.step()))
    assert gap(model, twin) < CLOSE
    sparse = ours(model, DENSE, **OVERLAP)
    with pytest.raises(RuntimeError, match="the script uses grad"):
        script(model, sparse, sparse.step)
    assert gap(model, twin) < CLOSE


@pytest.mark.parametrize(
    "options, unscales", [({}, False), (OVERLAP, True), ({**OVERLAP, "delay": 0}, False)], ids=str
)
@on_ranks(2)
def test_a_batch_that_the_scaler_skipped_never_reaches_the_weights(options, unscales):
    """Only rank 1 overflows, and the batch of rank 0 in that step must leave no trace."""

    def script(other_batch, model, optimizer):
        scaler, scales = scape.GradScaler(machine.device().type, init_scale=64), []
        for step in range(7):
            factor = math.inf if (step, dist.get_rank()) == (3, 1) else 1
            scaler.scale(loss(model, other_batch if step == 3 else step) * factor).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scales.append(scaler.get_scale())
        assert scales == [64] * 3 + [32] * 4

    first, second = (
        final_weights(lambda *parts, i=i: script(i, *parts), {**RECIPE, **options}) for i in (3, 77)
    )
    assert torch.equal(first, second) and first.isfinite().all()


@on_ranks(2)
def test_gradients_that_are_all_nan_do_not_count_as_averaged():
    optimizer = ours(model := mlp(), RECIPE)
    (loss(model, 0) * math.nan).backward()
    with no_warning():
        optimizer.step()
    assert optimizer.report()["skipped"]


@pytest.mark.parametrize("count", [1, 2])
@on_ranks()
def test_clipping_of_a_ranks_own_gradients_is_refused(count):
    optimizer = ours(model := mlp(), RECIPE)
    loss(model, 0).backward()
    clip_grad_norm_(model.parameters(), math.inf)  # This only measures the norm.
    optimizer.step()
    before = flat(model)
    clip_grad_norm_(model.parameters(), 1e9)  # It is refused even where it changes nothing.
    if dist.get_world_size() > 1:
        with pytest.raises(RuntimeError, match="clip_grad_norm_.*max_grad_norm"):
            optimizer.step()
        assert gap(model, before) == 0
    loss(other := mlp(), 0).backward()
    clip_grad_norm_(other.parameters(), 0.1)
    train(model, optimizer, 1)
    assert gap(model, before) > 0
    optimizer.deliver()


@pytest.mark.parametrize("end", ["deliver", "flush"])
@on_ranks(2)
def test_the_last_update_leaves_an_edited_tensor_alone(end):
    def prune(model):
        model[0].weight.data[:, ::2] = 0

    def reload(model):
        model[0].load_state_dict(mlp()[0].state_dict())

    def one_element(model):
        with torch.no_grad():
            model[0].weight[5, 7] = 0

    for edit in prune, reload, one_element:
        optimizer, calls = ours(model := mlp(), RECIPE), []
        optimizer.register_step_post_hook(lambda *_, calls=calls: calls.append(1))
        with no_warning():
            train(model, optimizer, 4)
            edit(model)
            edited, other = flat(model[0].weight), flat(model[2])
            getattr(optimizer, end)()
        assert gap(model[0].weight, edited) == 0 < gap(model[2], other)
        assert len(calls) == 4 and equal_on_all_ranks(model)
        train(model, optimizer, 2)
        optimizer.deliver()
        assert gap(model[0].weight, edited) > 0

    # Rank 0 alone evaluates other weights, and puts the first ones back.
    train(model, optimizer, 1)
    if dist.get_rank() == 0:
        model.load_state_dict(model.state_dict())
    getattr(optimizer, end)()
    assert equal_on_all_ranks(model)


@on_ranks(2)
def test_removing_a_state_cancels_the_pending_update():
    """As in ReLoRA, the script zeroes a matrix and removes its state."""
    for options, resumes in ({}, False), ({}, True), (OVERLAP, False):
        optimizer = ours(model := mlp(), RECIPE, **options)
        train(model, optimizer, 4)
        model[2].weight.data.zero_()
        optimizer.state.pop(model[2].weight)
        if resumes:
            state = copy.deepcopy(optimizer.state_dict())
            (optimizer := ours(model, RECIPE)).load_state_dict(state)
        before = flat(model[0])
        train(model, optimizer, [4])
        assert not model[2].weight.any() and gap(model[0], before) > 0
        optimizer.deliver()
        assert model[2].weight.any() and equal_on_all_ranks(model)


def pruning_by_gradients(averages):
    """As in AdaLoRA. No audit is due between steps 16 and 32."""
    optimizer = ours(model := mlp(), RECIPE)
    for step in range(25):
        loss(model, step).backward()
        if averages:
            average([model[0].bias])
        optimizer.step()
        if step >= 17:
            importance = model[0].bias.grad.abs()
            model[0].bias.data[importance < importance.median()] = 0
        optimizer.zero_grad()
    optimizer.deliver()
    assert equal_on_all_ranks(model)


@on_ranks(2)
def test_an_edit_by_local_gradients_is_refused_with_the_way_out():
    pruning_by_gradients(averages=True)
    with pytest.raises(RuntimeError, match="different '0.bias'.*own gradients.*all_reduce"):
        pruning_by_gradients(averages=False)


def unseeded():
    torch.manual_seed(dist.get_rank())
    model = nn.Sequential(nn.Linear(32, 32).requires_grad_(False), nn.Linear(32, 32))
    return model.to(machine.device())


@on_ranks(2)
def test_frozen_parameters_are_equal_or_refused_without_the_model():
    model = unseeded()
    train(model, optimizer := scape.SparseAdamW(model.parameters(), **RECIPE), 3)
    optimizer.deliver()
    assert equal_on_all_ranks(model) and model(batch(0)).isfinite().all()
    model = unseeded()
    with pytest.raises(ValueError, match="different frozen parameters or buffers.*Pass model="):
        scape.SparseAdamW(model[1].parameters(), **RECIPE)
    ours(model, RECIPE, model[1].parameters())
    assert equal_on_all_ranks(model)
