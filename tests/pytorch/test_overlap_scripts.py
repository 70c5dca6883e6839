# SPDX-License-Identifier: Apache-2.0
"""Scripts that raise, throw gradients away or hook them: as under DDP, or refused in time."""

from contextlib import nullcontext
from functools import partial

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    CLOSE,
    SPARSE,
    average,
    batch,
    flat,
    gap,
    no_warning,
    ours,
    theirs,
    train,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

OVERLAP = {"overlap_backward": True, "buckets": 4}
reentrant = partial(checkpoint, use_reentrant=True)


def deep():
    torch.manual_seed(0)
    layers = (nn.Sequential(nn.Linear(32, 32), nn.Tanh()) for _ in range(4))
    return nn.Sequential(*layers).to(machine.device())


def plain_loss(model, step):
    return model(batch(step)).square().mean()


def like_adamw(script):
    """script(model, optimizer, step), where step() averages the gradients for AdamW."""
    model, twin = deep(), deep()
    sparse, dense = ours(model, **OVERLAP), theirs(twin)
    dense.no_sync = nullcontext
    script(model, sparse, sparse.step)
    script(twin, dense, lambda: (average(twin.parameters()), dense.step()))
    assert gap(model, twin) < CLOSE


def out_of_memory(_):
    raise torch.OutOfMemoryError("no memory")


def fail(model, after=2, scale=lambda x: x, run=lambda layers, x: layers(x)):
    """A pass that fails once the layers from `after` on have their gradients."""
    x = model[:after](batch(9).requires_grad_())
    x.register_hook(out_of_memory)
    with pytest.raises(torch.OutOfMemoryError):
        scale(run(model[after:], x).square().mean()).backward()


def after_a_failed_pass():
    """The step applies the gradients that the pass has made."""

    def script(steps, accumulates, failure, model, optimizer, step):
        for i in range(steps + 2):
            with optimizer.no_sync() if accumulates else nullcontext():
                fails = i == steps and dist.get_rank() == 0
                failure(model) if fails else plain_loss(model, i).backward()
            step()
            optimizer.zero_grad()

    for case in [
        (0, False, fail),
        (2, False, fail),
        (2, True, fail),
        (2, False, partial(fail, after=0)),  # all parameters have their gradients
        (2, False, partial(fail, run=reentrant)),  # between the inner pass and the next node
        (2, False, fail_unseen),
    ]:
        like_adamw(partial(script, *case))


def fail_unseen(model):
    with model[0][0].weight.register_hook(out_of_memory), pytest.raises(torch.OutOfMemoryError):
        roots = (plain_loss(model, 0),), (torch.ones((), device=machine.device()),)
        engine = torch.autograd.Variable._execution_engine  # as Megatron's schedules call it
        engine.run_backward(*roots, False, False, (), allow_unreachable=True, accumulate_grad=True)


def after_a_pass_that_failed_before_any_gradient():
    def script(model, optimizer, step):
        for i in range(3):
            fail(model, after=4)
            with optimizer.no_sync():
                plain_loss(model, i).backward()
            fail(model, after=4)
            plain_loss(model, i + 5).backward()
            step()
            optimizer.zero_grad()

    like_adamw(script)


def without_an_old_loss_scale():
    model, scaler = deep(), scape.GradScaler(machine.device().type, init_scale=1024.0)
    optimizer = ours(model, **OVERLAP)
    fail(model, after=4, scale=scaler.scale)
    train(model, optimizer, 2, plain_loss)
    fail(model, scale=scaler.scale)
    other, twin = deep(), deep()
    train(other, ours(other, **OVERLAP), 2, plain_loss)
    train(twin, theirs(twin), 2, plain_loss)
    assert gap(model, twin) < CLOSE and gap(other, twin) < CLOSE


def anew_with_the_same_model():
    """The hook makes its parameter keep the gradients of the abandoned step."""
    model, twin = deep(), deep()
    model[3][0].weight.register_post_accumulate_grad_hook(lambda _: None)
    optimizer = ours(model, **OVERLAP)
    fail(model)
    with pytest.raises(RuntimeError, match="cannot be dropped"):
        optimizer.zero_grad()  # as a handler would
    with pytest.raises(RuntimeError, match="has taken the gradients of this Subclass"):
        type("Subclass", (torch.optim.AdamW,), {})(model.parameters()).step()
    optimizer = ours(model, **OVERLAP)
    fail(model)
    train(model, ours(model, **OVERLAP), 2, plain_loss)
    train(twin, theirs(twin), 2, plain_loss)
    assert gap(model, twin) < CLOSE


def anew_after_uneven_failures():
    """The ranks have started different collectives. The old optimizer is deleted, or not."""
    twin = deep()
    train(twin, ours(twin, SPARSE, **OVERLAP), 2)
    kept = []
    for layers, keeps, options in [
        ((1, 3), False, OVERLAP),
        ((4, 1), True, OVERLAP),  # rank 0 has not begun the step
        ((3, 1), True, {"residual_dtype": "bfloat16", "buckets": 4}),
    ]:
        model = deep()
        optimizer = ours(model, SPARSE, **OVERLAP)
        train(model, optimizer, 2)
        fail(model, after=layers[dist.get_rank() % 2])
        abandoned = optimizer._replica.groups.private.between
        kept += [optimizer] if keeps else []
        del optimizer
        model = deep()
        optimizer = ours(model, SPARSE, **options)
        train(model, optimizer, 2)
        if optimizer.overlap_backward:
            assert machine.on_gpu() or optimizer._replica.groups.private.between is not abandoned
            assert torch.equal(flat(model), flat(twin))
    with pytest.raises(RuntimeError, match="cannot be dropped"):
        kept[0].step()


def set_to_none(p):
    p.grad = None


def set_to_zeros(p):
    p.grad = torch.zeros_like(p)


def using_what_is_gone():
    """Each use raises, and leaves the step as it was."""

    def script(use, text, accumulates, model, optimizer, step):
        for i in range(2):
            with optimizer.no_sync() if accumulates else nullcontext():
                plain_loss(model, i).backward()
            if isinstance(optimizer, scape.SparseAdamW):
                with pytest.raises(RuntimeError, match=f"scape: {text}.*overlap_backward off"):
                    use(model, optimizer)
            step()
            optimizer.zero_grad()

    for use, text in [
        (lambda m, o: o.zero_grad(), "SparseAdamW.zero_grad"),
        (lambda m, o: m.zero_grad(), "Sequential.zero_grad"),
        (lambda m, o: m[1][0].zero_grad(set_to_none=False), "Linear.zero_grad"),
        (lambda m, o: theirs(m).zero_grad(), "zero_grad uses grad"),
        (lambda m, o: set_to_none(m[0][0].bias), "setting grad to None"),
        (lambda m, o: delattr(m[3][0].weight, "grad"), "setting grad to None"),
        (lambda m, o: set_to_zeros(m[2][0].bias), "the script uses grad"),
        (lambda m, o: m[0][0].bias.grad is None, "the script uses grad"),
    ]:
        for accumulates in False, True:
            like_adamw(partial(script, use, text, accumulates))


def clearing_what_has_no_gradient_yet():
    def script(model, optimizer, step):
        for i in range(3):
            model.zero_grad()
            with optimizer.no_sync():
                plain_loss(model[:2], i).backward()
            model[2:].zero_grad()
            deep().zero_grad()
            plain_loss(model, i).backward()
            step()

    like_adamw(script)


def with_zeros_in_place_of_none():
    """AdamW goes on with an unused layer whose gradient is zero, and stops once that is None."""

    def script(clear, model, optimizer, step):
        for i in range(6):
            plain_loss(model[: (3, 4, 3, 3, 2, 2)[i]], i).backward()
            step()
            clear(model, optimizer)
            if i == 3:
                set_to_none(model[3][0].bias)

    like_adamw(partial(script, lambda _, optimizer: optimizer.zero_grad(set_to_none=False)))
    like_adamw(partial(script, lambda model, _: model.zero_grad(False)))


def clamp(p):
    p.grad.clamp_(-1e-3, 1e-3)


def with_own_hooks():
    """They see the sum of the micro-batches so far, whenever they were registered."""

    def script(model, optimizer, step):
        model[1][0].weight.register_post_accumulate_grad_hook(clamp)
        for i in range(5):
            if i == 2:
                model[3][0].bias.register_post_accumulate_grad_hook(clamp)
                handle = model[2][0].weight.register_post_accumulate_grad_hook(set_to_none)
            if i == 4:
                handle.remove()
            with optimizer.no_sync():
                plain_loss(model, i).backward()
            with optimizer.no_sync() if i == 3 else nullcontext():
                plain_loss(model[:3] if i == 1 else model, i + 9).backward()
            step()
            optimizer.zero_grad()

    like_adamw(script)


def with_hooks_on_sums():
    def shared(model, optimizer, step):
        model[1][0].weight.register_post_accumulate_grad_hook(clamp)
        for i in range(3):
            x = reentrant(model[1], model[0](batch(i)))
            reentrant(model[1:], x).square().mean().backward()
            step()
            optimizer.zero_grad()

    def dropped(model, optimizer, step):
        """Nothing has left `grad`, so the pass and its loss scale can be thrown away."""
        for p in model.parameters():
            p.register_post_accumulate_grad_hook(lambda _: None)
        with optimizer.no_sync():
            scape.GradScaler(machine.device().type).scale(plain_loss(model, 0)).backward()
        optimizer.zero_grad()
        plain_loss(model, 1).backward()
        step()

    like_adamw(shared)
    like_adamw(dropped)
    model = deep()
    optimizer = ours(model, **OVERLAP)
    with optimizer.no_sync():
        plain_loss(model, 0).backward()
    with pytest.raises(RuntimeError, match="would not see the micro-batches"):
        model[1][0].weight.register_post_accumulate_grad_hook(clamp)


class Reversible(torch.autograd.Function):
    """Reenters the backward pass, under a name that does not say so."""

    @staticmethod
    def forward(ctx, layer, x):
        ctx.layer, ctx.x = layer, x.detach().requires_grad_()
        return layer(x)

    @staticmethod
    def backward(ctx, gradient):
        with torch.enable_grad():
            ctx.layer(ctx.x).backward(gradient)
        return None, ctx.x.grad


def with_late_checkpoints():
    def rare_branch(run, model, step):
        x = model[0](batch(step))
        return model[2:](x + run(model[1], x) if step % 3 == 2 else x).square().mean()

    def second_use(model, step):
        x = model[0](batch(step))
        return model(reentrant(model[1:], x) if step % 3 == 2 else x).square().mean()

    def one_more(model, step):
        x = reentrant(model[1], model[0](batch(step)))
        return model[2:](reentrant(model[3], x) if step % 3 == 2 else x).square().mean()

    def script(loss, model, optimizer, step):
        losses = []  # keeps the graphs
        for i in range(6):
            losses.append(loss(model, i))
            losses[-1].backward()
            step()
            optimizer.zero_grad()

    branches = (partial(rare_branch, run) for run in (reentrant, Reversible.apply))
    for loss in *branches, second_use, one_more:
        like_adamw(partial(script, loss))


def checkpoints_keep_the_overlap():
    model, sent = deep(), []
    optimizer = ours(model, **OVERLAP)
    model[0][0].weight.register_hook(
        lambda _: sent.append(all(optimizer._replica.queue.closed[2:]))
    )
    losses = []
    for step in range(3):
        losses.append(reentrant(model[2:], reentrant(model[1], model[0](batch(step)))).sum())
        losses[-1].backward()
        optimizer.step()
    assert sent == [False, True, True]


@on_ranks(2)
def test_passes_that_end_early():
    with no_warning():
        after_a_failed_pass()
        after_a_pass_that_failed_before_any_gradient()
        without_an_old_loss_scale()
        anew_with_the_same_model()
        anew_after_uneven_failures()


@on_ranks(2)
def test_what_scripts_do_to_gradients():
    with no_warning():
        using_what_is_gone()
        clearing_what_has_no_gradient_yet()
        with_zeros_in_place_of_none()
        with_own_hooks()
        with_hooks_on_sums()
        with_late_checkpoints()
        checkpoints_keep_the_overlap()


@pytest.mark.gloo_only("the hooks are the same on GPUs, and compiling takes long")
@on_ranks(1)
def test_compiled_autograd():
    """It runs none of autograd's final callbacks."""

    def script(model, optimizer, step):
        def run(x):
            model(x).square().mean().backward()

        if isinstance(optimizer, scape.SparseAdamW):
            run = torch.compile(run, backend="eager")
        for i in range(3):
            with optimizer.no_sync():
                run(batch(i))
            run(batch(i + 9))
            step()
            optimizer.zero_grad()

    with torch._dynamo.config.patch(compiled_autograd=True), no_warning():
        like_adamw(script)


@pytest.mark.gpu_only
def test_three_ranks_match_their_collectives(ranks):
    """Two of them lack a collective, or one."""
    ranks(3, anew_after_uneven_failures)
