# SPDX-License-Identifier: Apache-2.0
"""Options of groups and of the optimizer are followed, or a warning names them."""

import inspect
import math

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from reference import (
    ADAM,
    CLOSE,
    DENSE,
    SPARSE,
    average,
    equal_on_all_ranks,
    expect_bitwise_resume,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    theirs,
    train,
)


def raise_at_once():
    """On a GPU, differing options are reported by the next audit; test_gpu.py covers that."""
    if machine.on_gpu():
        scape._watch.audit.PERIOD = 1


def groups(model, **first):
    return [{"params": model[0].parameters(), **first}, {"params": model[2].parameters()}]


@on_ranks(2)
def test_a_group_has_its_own_betas_eps_and_direction():
    for options in {"betas": (0.5, 0.999), "eps": 1e-3}, {"maximize": True, "name": "label"}:
        a, b = mlp(), mlp()
        with no_warning():
            train(a, ours(a, params=groups(a, **options), max_grad_norm=0.1), 10)
        train(b, theirs(b, groups(b, **options)), 10, clip=0.1)
        assert gap(a, b) < CLOSE

    a, b, betas = mlp(), mlp(), (0.5, 0.9)
    train(a, scape.SparseAdamS([{"params": a.parameters(), "betas": betas}], **DENSE), 10)
    train(b, scape.SparseAdamS(b.parameters(), betas=betas, **DENSE), 10)
    assert gap(a, b) < CLOSE


@on_ranks(2)
def test_a_scheduler_may_change_the_betas():
    models = mlp(), mlp()
    for model, make in zip(models, (ours, theirs)):
        optimizer = make(model)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-2, total_steps=20)
        for step in range(19):
            train(model, optimizer, [step])
            schedule.step()
    assert gap(*models) < CLOSE


@pytest.mark.gloo_only("the keywords do not depend on the device")
@on_ranks(2)
def test_every_keyword_of_adamw_is_accepted():
    def trained(**keywords):
        model = mlp()
        optimizer = ours(model, {"damping": 8, "delay": 1}, **keywords)
        train(model, optimizer, 2)
        optimizer.deliver()
        return model

    arguments = [*inspect.signature(torch.optim.AdamW).parameters.values()][1:]
    defaults, plain = {a.name: a.default for a in arguments if a.name not in ADAM}, trained()
    for keywords in defaults, {"fused": True}, {"foreach": True, "capturable": True}:
        with no_warning():
            assert gap(trained(**keywords), plain) == 0
    with pytest.raises(ValueError, match="amsgrad"):
        trained(amsgrad=True)
    model, twin = mlp(), mlp()
    train(model, ours(model, maximize=True), 2)
    train(twin, theirs(twin, maximize=True), 2)
    assert gap(model, twin) < CLOSE
    with pytest.raises(TypeError, match="maximize comes from the optimizer's groups"):
        scape.SparseAdamW.from_optimizer(theirs(twin), maximize=True)


@on_ranks(2)
def test_other_options_are_named():
    arguments = {*scape.SparseAdamW.__init__.__kwdefaults__} - {"damping", "density", "model"}
    assert arguments == {*scape._model.options.OPTIMIZER_ONLY, *scape._model.options.TORCH_FLAGS}
    model = mlp()
    with one_warning("group 0 ('0.weight', '0.bias')", "delay"):
        train(model, optimizer := ours(model, params=groups(model, delay=1)), 3)
    for option, value in ("amsgrad", True), ("decoupled_weight_decay", False):
        with pytest.raises(ValueError, match=f"{option}={value} is not implemented"):
            ours(model, params=groups(model, **{option: value}))
        optimizer.param_groups[1][option] = value
        with pytest.raises(ValueError, match=f"{option}={value} is not implemented"):
            optimizer.step()
        del optimizer.param_groups[1][option]
    for bad in {"betas": (1, 0.9)}, {"density": 0}, {"eps": math.nan}:
        with pytest.raises(ValueError, match=f"{[*bad][0]} is"):
            ours(model, params=groups(model, **bad))
    for lag in -1, 1.5:
        with pytest.raises(ValueError, match=f"lag is {lag}"):
            ours(model, lag=lag)


@on_ranks(2)
def test_a_group_has_a_density_that_may_change():
    raise_at_once()

    def density(first, second):
        return pytest.approx((2048 * (first + second) + 96) / (4096 + 96), abs=2e-3)

    model = mlp()
    optimizer = ours(model, SPARSE, groups(model, density=0.5))
    train(model, optimizer, 6)
    assert optimizer.report()["density"] == density(0.5, 0.1)
    optimizer.param_groups[1]["density"] = 0.02
    with no_warning():
        train(model, optimizer, range(6, 9))
    assert optimizer.report()["density"] == density(0.5, 0.02)
    if dist.get_rank() == 1:
        optimizer.param_groups[0]["density"] = 0.3
    with pytest.raises(RuntimeError, match=r"density of group 0 .'0.weight', '0.bias'. differs"):
        train(model, optimizer, [9])
    assert optimizer.report()["density"] == density(0.5, 0.02)
    assert optimizer.report()["step"] == 9 and equal_on_all_ranks(model)


@pytest.mark.parametrize("options", [{}, {"damping": 4, "delay": 1}, {"overlap_backward": True}])
@on_ranks(2)
def test_hyperparameters_that_differ_in_one_step_raise(options):
    raise_at_once()
    for option, factor in ("lr", 0.5), ("weight_decay", 0), ("eps", 2), ("lr", 0):
        model = mlp()
        optimizer = ours(model, SPARSE, groups(model), **options)
        train(model, optimizer, 5)
        group, old = optimizer.param_groups[1], optimizer.param_groups[1][option]
        group[option] = old * factor if dist.get_rank() else old
        with pytest.raises(RuntimeError, match=f"{option} of group 1 .'2.weight', '2.bias'. diff"):
            train(model, optimizer, [5])
            group[option] = old
            optimizer.deliver() if factor else train(model, optimizer, [6])


@on_ranks(2)
def test_removing_entries_of_the_state_resets_parameters():
    models = mlp(), mlp()
    for model, make in zip(models, (ours, theirs)):
        optimizer = make(model, eps=1e-4)
        train(model, optimizer, 5)
        del optimizer.state[model[0].weight]
        train(model, optimizer, range(5, 8))
        optimizer.state.clear()
        train(model, optimizer, range(8, 11))
    assert gap(*models) < CLOSE

    for offload in False, True:
        model = mlp()
        optimizer = ours(model, SPARSE, weight_decay=0, wire="float32", offload_residual=offload)
        train(model, optimizer, 20)
        optimizer.state.clear()
        before = flat(model)
        train(model, optimizer, 30, lambda m, step: 0 * loss(m, step))
        assert gap(model, before) == 0  # neither momentum nor residual is left


@on_ranks(2)
def test_max_grad_norm_may_change_between_steps():
    a, b = mlp(), mlp()
    sparse, dense = ours(a), theirs(b)
    for step, most in enumerate([None, 0.05, math.inf, 0.1, None]):
        sparse.max_grad_norm = most
        train(a, sparse, [step])
        loss(b, step).backward()
        average(b.parameters())
        norm = torch.nn.utils.clip_grad_norm_(b.parameters(), most or math.inf)
        dense.step()
        dense.zero_grad()
        expected = pytest.approx(norm.item() if most else 0, rel=1e-5)
        assert sparse.gradient_norm().item() == expected
        assert sparse.report()["gradient_norm"] == expected
    assert gap(a, b) < CLOSE


@on_ranks(2)
def test_lag_and_offload_residual():
    ends = {}
    for lag, offload in (0, False), (1, False), (1, True), (2, True):
        model, twin = mlp(), mlp()
        options = {**SPARSE, "lag": lag, "offload_residual": offload}
        optimizer, resumed = ours(model, options), ours(twin, options)
        train(model, optimizer, 20)
        expect_bitwise_resume(model, optimizer, twin, resumed, range(20, 40))
        assert equal_on_all_ranks(model) and loss(model, 99) < 0.5 * loss(mlp(), 99)
        ends[lag, offload] = flat(model), sum(optimizer.memory().values())
    assert gap(ends[1, False][0], ends[1, True][0]) == 0 < gap(ends[0, False][0], ends[1, True][0])
    assert ends[1, True][1] == pytest.approx(ends[1, False][1], rel=0.01)
    with pytest.raises(ValueError, match="the lag"):
        ours(twin, SPARSE).load_state_dict(optimizer.state_dict())


@pytest.mark.parametrize(
    "dtypes", [[torch.bfloat16], [torch.float16, torch.float32, torch.bfloat16, torch.float32]]
)
@on_ranks(2)
def test_16_bit_weights_follow_float32_master_weights(dtypes):
    """The reference is AdamW on float32 copies, from the same 16-bit gradients."""
    torch.manual_seed(0)
    params = [
        torch.nn.Parameter(torch.randn(40, 50).to(machine.device(), dtype)) for dtype in dtypes
    ]
    copies = [p.detach().float().clone().requires_grad_() for p in params]
    options = {**ADAM, "lr": 1e-4}  # far below the spacing of bfloat16
    sparse = scape.SparseAdamW(params, **options, **DENSE, max_grad_norm=1.0)
    dense, start = torch.optim.AdamW(copies, **options), flat(params)
    torch.manual_seed(dist.get_rank())
    for _ in range(100):
        for p, master in zip(params, copies):
            p.grad = (1 + torch.randn(p.shape)).to(p)
            master.grad = p.grad.float().clone()
        average(copies)
        norm = torch.nn.utils.clip_grad_norm_(copies, 1.0)
        sparse.step()
        dense.step()
        assert sparse.report()["gradient_norm"] == pytest.approx(norm.item(), rel=1e-5)
    for p, master in zip(params, copies):
        rounding = torch.finfo(p.dtype).eps / 2 + 100 * torch.finfo(torch.float32).eps
        torch.testing.assert_close(p.float(), master, rtol=rounding, atol=1e-6)
    assert (flat(params) - start).mean() < -0.005

    before = flat(params)
    params[-1].grad[0, 0] = torch.nan if dist.get_rank() else 0
    sparse.step()
    assert sparse.report()["skipped"] and gap(params, before) == 0


@on_ranks(2)
def test_float16_gradients_are_unscaled_in_float32():
    """Unscaled, the gradient is below float16's range."""
    weight = torch.nn.Parameter(torch.zeros(8, 8, dtype=torch.float16, device=machine.device()))
    optimizer = scape.SparseAdamW([weight], 0.25, eps=1e-12, max_grad_norm=math.inf, **DENSE)
    scaler = scape.GradScaler(machine.device().type, init_scale=2.0**20)
    scaler.scale(weight.float().sum() * 2.0**-30 * (1 + 2 * dist.get_rank())).backward()
    scaler.step(optimizer)
    assert optimizer.report()["gradient_norm"] == pytest.approx(8 * 2.0**-29)
    assert gap(weight, torch.full_like(weight, -0.25)) < 1e-3


@on_ranks(2)
def test_buckets_alone_give_the_bits_of_the_overlap():
    def after(**options):
        train(model := mlp(), ours(model, SPARSE, **options), 6)
        return model

    assert gap(after(buckets=3), after(buckets=3, overlap_backward=True)) == 0
    assert gap(after(buckets=3), after()) > 0
