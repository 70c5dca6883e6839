# SPDX-License-Identifier: Apache-2.0
"""Parameters and buffers of which every rank has its own."""

import copy
import re

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from forking import on_ranks
from reference import (
    ADAM,
    CLOSE,
    DENSE,
    SPARSE,
    average,
    equal_on_all_ranks,
    flat,
    gap,
    loss,
    mlp,
    no_warning,
    one_warning,
    ours,
    step_on,
    theirs,
    train,
)
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_state_dict,
    set_state_dict,
)
from torch.nn.parallel import DistributedDataParallel

ignore = DistributedDataParallel._set_params_and_buffers_to_ignore_for_model
OWN = ["expert", "queue"]


class Mixture(nn.Module):
    """The expert and the queue are the rank's own. `count` differs too, but is to be shared."""

    def __init__(self, width=8, seed=None):
        super().__init__()
        self.shared = mlp()
        seed = dist.get_rank() if seed is None else seed
        torch.manual_seed(1 + seed)
        self.expert = nn.Sequential(nn.Linear(32, width), nn.Tanh(), nn.Linear(width, 32))
        self.register_buffer("queue", torch.full((32,), float(seed)))
        self.register_buffer("count", torch.tensor(seed))
        self.to(machine.device())

    def forward(self, x):
        y = self.shared(x) + self.expert(x) + 0.1 * self.queue
        self.queue = self.queue.lerp(x.mean(0), 0.5)
        return y


def own(model):
    return flat([*model.expert.parameters(), model.queue])


def everything(model):
    return flat(model.state_dict().values())


def reference(model, steps, clip=None, optimizer=None):
    """AdamW on the mean of the shared gradients and on the own ones, clipped by one norm."""
    optimizer = optimizer or theirs(model)
    for step in range(steps) if isinstance(steps, int) else steps:
        loss(model, step).backward()
        average(model.shared.parameters())
        if clip:
            square = flat(p.grad for p in model.expert.parameters()).square().sum()
            dist.all_reduce(square)
            norm = (square + flat(p.grad for p in model.shared.parameters()).square().sum()).sqrt()
            assert norm > clip
            for p in model.parameters():
                p.grad *= clip / norm
        optimizer.step()
        optimizer.zero_grad()
    return model


def marked_for_ddp(model):
    ignore(model, ["queue", *(f"expert.{name}" for name, _ in model.expert.named_parameters())])
    return {}


def marked_in_a_submodule(model):
    ignore(model.expert, [name for name, _ in model.expert.named_parameters()])
    return {"rank_local": "queue"}


@on_ranks(2)
def test_every_way_to_name_them():
    expected = reference(Mixture(), 4)
    for mark in (
        marked_for_ddp,
        marked_in_a_submodule,
        lambda _: {"rank_local": OWN},
        lambda _: {"rank_local": ["*ert.*.weight", "expert.?.bias", "q*"]},
        lambda m: {"rank_local": [m.expert, m.queue]},
        lambda m: {"rank_local": iter([*m.expert.parameters(), "queue"])},
    ):
        model = Mixture()
        with no_warning():
            optimizer = ours(model, **mark(model))
            assert torch.equal(own(model), own(Mixture()))
            train(model, optimizer, 4)
        assert gap(model, expected) < CLOSE
        assert torch.equal(model.queue, expected.queue)
        assert model.count == 0
    for mark in (marked_for_ddp, lambda m: {"rank_local": m.expert}):
        model = Mixture()
        train(model, scape.SparseAdamW(model.parameters(), **ADAM, **DENSE, **mark(model)), 4)
        assert gap(model, expected) < CLOSE


@on_ranks(2)
def test_the_result_is_that_of_ddp():
    model, twin = Mixture(), Mixture()
    marked_for_ddp(model), marked_for_ddp(twin)
    train(model, ours(model), 4)
    wrapped, optimizer = DistributedDataParallel(twin), theirs(twin)
    for step in range(4):
        step_on(loss(wrapped, step), optimizer)
    assert gap(everything(model), everything(twin)) < CLOSE


@on_ranks(2)
def test_broadcast_buffers_false_holds_from_the_start():
    model = Mixture()
    model.register_buffer("cache", torch.ones(1 + dist.get_rank()), persistent=False)
    with no_warning():
        train(model, ours(model, broadcast_buffers=False), 3)
    assert equal_on_all_ranks(model)
    assert torch.equal(model.queue, reference(Mixture(), 3).queue)
    assert model.count == dist.get_rank()


@pytest.mark.parametrize("count, options", [(2, {}), (4, {"ranks_per_node": 2})])
@on_ranks()
def test_experts_of_any_shape_are_clipped_by_one_norm(count, options):
    width = 4 + dist.get_rank()
    model = Mixture(width)
    with no_warning():
        optimizer = ours(model, rank_local=OWN, max_grad_norm=0.05, **options)
        train(model, optimizer, 4)
    assert gap(model, reference(Mixture(width), 4, clip=0.05)) < CLOSE
    assert equal_on_all_ranks(model.shared)


@on_ranks(2)
def test_all_ranks_skip_for_one_experts_gradient():
    model, expected = Mixture(), Mixture()
    optimizer = ours(model, rank_local=OWN, max_grad_norm=0.05)
    scaler = scape.GradScaler(machine.device().type, init_scale=1024.0)
    for step, broken in enumerate([None, model.expert, model.shared, None]):
        before, queue = flat(model), model.queue
        scaler.scale(loss(model, step)).backward()
        if broken is not None and dist.get_rank() == 1:
            broken[0].weight.grad[0, 0] = torch.inf
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        assert torch.equal(flat(model), before) == (broken is not None)
        model.queue = model.queue if broken is None else queue
    assert gap(model, reference(expected, [0, 3], clip=0.05)) < CLOSE


@pytest.mark.parametrize("kind", [scape.SparseAdamW, scape.SparseAdamS])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@on_ranks(1)
def test_the_local_update_is_the_synced_one(kind, dtype):
    """On one rank, syncing changes nothing: the two code paths have to agree."""
    masters = []
    for rank_local in (None, "*"):
        model = mlp().to(dtype)
        model[0].weight.data = model[0].weight.data.t().contiguous().t()
        start = flat(model)
        groups = [{"params": model[0].parameters()}, {"params": model[2].parameters()}]
        groups[1].update(maximize=True, betas=(0.8, 0.9))
        optimizer = kind(
            groups, **{**ADAM, "lr": 1e-4}, **DENSE, model=model, rank_local=rank_local
        )
        for step in range(30):
            for p in model.parameters():
                p.grad = torch.full_like(p, 1.0 + step % 3)
            if step == 10:
                model[0].bias.grad = None
                del optimizer.state[model[2].bias]
            optimizer.step()
        masters.append(flat(model))
    assert gap(masters[0], start) > 1e-3
    # Steps of 1e-4 move most 16-bit weights only by way of the master weights.
    assert (masters[0] - masters[1]).abs().mean() < CLOSE


@on_ranks(2)
def test_they_may_have_another_optimizer():
    expected = reference(Mixture(), 4, clip=0.05)
    model = Mixture()
    optimizer = ours(model, params=model.shared[0].parameters(), rank_local=OWN, max_grad_norm=0.05)
    second = theirs(model, [*model.shared[2].parameters(), *model.expert.parameters()])
    optimizer.average_gradients(second)
    with no_warning():
        train(model, [optimizer, second], 4)
    assert gap(model, expected) < CLOSE

    model = Mixture()
    marked_for_ddp(model)
    with no_warning():
        train(model, [ours(model, params=m.parameters()) for m in (model.shared, model.expert)], 4)
    assert gap(model, reference(Mixture(), 4)) < CLOSE


def replicated_experts():
    rank = dist.get_rank()
    group = [dist.new_group(members) for members in ([0, 2], [1, 3])][rank % 2]
    model = Mixture()
    marked_for_ddp(model)
    first = ours(model, params=model.shared.parameters())
    train(model, [first, ours(model.expert, process_group=group)], 3)
    return flat(model.expert).tolist()


def test_marked_experts_with_a_group_of_their_own_are_synced_in_it(ranks):
    experts = ranks(4, replicated_experts)
    assert experts[0] == experts[2] != experts[1] == experts[3]


def started(seed=None, **options):
    model = Mixture(seed=seed)
    return model, ours(model, SPARSE, **{"rank_local": OWN, **options})


def save_whole(model, optimizer, path):
    optimizer.consolidate_state_dict()
    if dist.get_rank() == 0:
        torch.save([model.state_dict(), optimizer.state_dict()], path)
    dist.barrier()


def load_whole(model, optimizer, path):
    for target, state in zip((model, optimizer), torch.load(path, "cpu", weights_only=True)):
        target.load_state_dict(state)


def save_dcp(model, optimizer, path):
    dcp.save({"model": model, "optimizer": optimizer}, checkpoint_id=path)


def load_dcp(model, optimizer, path):
    dcp.load({"optimizer": optimizer, "model": model}, checkpoint_id=path)


FLAT = StateDictOptions(flatten_optimizer_state_dict=True)


def save_flattened(model, optimizer, path):
    dcp.save(dict(zip("mo", get_state_dict(model, optimizer, options=FLAT))), checkpoint_id=path)


def load_flattened(model, optimizer, path):
    saved = dict(zip("mo", get_state_dict(model, optimizer, options=FLAT)))
    dcp.load(saved, checkpoint_id=path)
    set_state_dict(
        model, optimizer, model_state_dict=saved["m"], optim_state_dict=saved["o"], options=FLAT
    )


@on_ranks(2)
def test_a_resume_gives_every_rank_its_own(tmp_path):
    ways = [(save_whole, load_whole), (save_dcp, load_dcp), (save_flattened, load_flattened)]
    ways = ways[: 2 + (torch.__version__ >= "2.16")]  # Older releases flatten no nested states.
    for o, options in enumerate([{}, {"rank_local": None, "broadcast_buffers": False}]):
        run = started(**options)
        train(*run, 6)
        for w, (save, _) in enumerate(ways):
            save(*run, tmp_path / f"{o}-{w}")
        train(*run, range(6, 9))
        assert not equal_on_all_ranks(run[0].queue)
        for w, (_, load) in enumerate(ways):
            resumed = started(seed=7, **options)
            with no_warning():
                load(*resumed, tmp_path / f"{o}-{w}")
                train(*resumed, range(6, 9))
            assert torch.equal(everything(resumed[0]), everything(run[0])), (options, load)


@on_ranks(2)
def test_a_buffer_may_grow_and_exist_on_one_rank(tmp_path):
    def start(length):
        model = mlp()
        if dist.get_rank() == 1:
            model.register_buffer("seen", torch.arange(length, device=machine.device()))
        return model, ours(model, broadcast_buffers=False)

    save_whole(*start(5), path := tmp_path / "saved")
    model, optimizer = start(0)
    optimizer.load_state_dict(torch.load(path, "cpu")[1])
    assert [buffer.tolist() for buffer in model.buffers()] == [[0, 1, 2, 3, 4]] * dist.get_rank()


def incomplete_loads(path):
    model, optimizer = started()
    train(model, optimizer, 2)
    save_whole(model, optimizer, path)
    weights, state = torch.load(path, "cpu")

    optimizer.load_state_dict(state)
    with no_warning():
        copy.deepcopy(model).load_state_dict(weights)
    expert = {k.removeprefix("expert."): v for k, v in weights.items() if k.startswith("expert.")}
    for module, saved in ((model, weights), (model.expert, expert)):
        optimizer.load_state_dict(state)
        with no_warning() if dist.get_rank() == 0 else one_warning("optimizer after the model"):
            module.load_state_dict(saved)
    train(model, optimizer, 1)
    with no_warning():
        model.load_state_dict(weights)
    with one_warning("'expert.0.weight'", "same on all ranks"):
        optimizer.load_state_dict(optimizer.adamw_state_dict())
    with one_warning("'queue'", "not rank-local now"):
        started(rank_local="expert")[1].load_state_dict(state)

    model, optimizer = started()
    with pytest.raises(ValueError, match="'expert.0.bias'.* as rank-local"):
        started(rank_local="queue")[1].load_state_dict(state)
    wider = Mixture(width=9)
    with pytest.raises(ValueError, match=r"'expert.0.weight' was saved with shape \(8, 32\)"):
        ours(wider, SPARSE, rank_local=OWN).load_state_dict(state)
    state["state"][0]["scape"]["1-local"][-100] ^= 1
    with pytest.raises(ValueError, match="rank 1: the state's rank-local tensors are corrupt"):
        optimizer.load_state_dict(state)
    assert torch.equal(own(model), own(Mixture()))
    save_whole(*started(rank_local="queue"), path.with_name("buffers"))
    with pytest.raises(ValueError, match="'expert.0.weight' was synced and is rank-local now"):
        load_whole(*started(), path.with_name("buffers"))


def fewer_ranks(path):
    with pytest.raises(ValueError, match="rank-local parameters of 2 ranks"):
        load_whole(*started(), path)
    with one_warning("another number of ranks"):
        load_whole(*started(rank_local="queue"), path.with_name("buffers"))


def test_no_load_loses_them_silently(ranks, tmp_path):
    ranks(2, incomplete_loads, tmp_path / "saved")
    ranks(1, fewer_ranks, tmp_path / "saved")


@on_ranks(2)
def test_their_moments_move_from_and_to_adamw():
    model = Mixture()
    adamw = theirs(model)
    reference(model, 2, optimizer=adamw)
    with no_warning():
        optimizer = scape.SparseAdamW.from_optimizer(adamw, model=model, rank_local=OWN, **DENSE)
        train(model, optimizer, range(2, 4))
    adamw.load_state_dict(optimizer.adamw_state_dict())
    assert gap(reference(model, range(4, 6), optimizer=adamw), reference(Mixture(), 6)) < CLOSE


@on_ranks(2)
def test_a_buffer_may_be_none_at_first_and_a_wrong_mark_is_reported():
    model = Mixture()
    model.register_buffer("later", None)
    ignore(model, ["queue", ".queue", "expert"])
    with one_warning("DDP's list of what to ignore has 'expert', which is no parameter"):
        optimizer = ours(model, rank_local="later")
    model.later = torch.tensor(dist.get_rank(), device=machine.device())
    train(model, optimizer, 1)
    assert model.later == dist.get_rank()


@on_ranks(2)
def test_wrong_names_are_refused_before_anything_changes():
    model = Mixture()
    for message, options in {
        "rank_local has 'exper', which is no parameter": {"rank_local": ["exper"]},
        "rank_local has a Sequential, which is no": {"rank_local": mlp()},
        "rank_local has a Tensor, which is no": {"rank_local": model.queue.clone()},
        "so write '*.0.bias'": {"rank_local": "0.bias"},
        "broadcast_buffers is False, which differs": {"broadcast_buffers": not dist.get_rank()},
        "rank_local has 2, expected names": {"rank_local": 2},
        "the name 'queue', which needs model=": {"rank_local": "queue", "model": None},
        "rank-local parameters in group 0 is 4, which differs from 0": {
            "rank_local": "expert" if dist.get_rank() else None
        },
    }.items():
        with pytest.raises(ValueError, match=re.escape(message)):
            scape.SparseAdamW(model.parameters(), **{"model": model, **DENSE, **options})
        assert torch.equal(own(model), own(Mixture()))
