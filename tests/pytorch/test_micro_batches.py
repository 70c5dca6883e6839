# SPDX-License-Identifier: Apache-2.0
"""micro_batches(): the arithmetic of a division, its results, and how it follows the speeds."""

import itertools
import random
from types import SimpleNamespace

import machine
import pytest
import scape
import torch
import torch.distributed as dist
import torch.distributed.fsdp
from collective_log import logged
from forking import on_ranks
from reference import (
    CLOSE,
    DENSE,
    equal_on_all_ranks,
    gap,
    loss,
    mlp,
    no_warning,
    nodes_mesh,
    one_warning,
    ours,
    scape_warnings,
    theirs,
)
from scape._step import stopwatch
from scape._step.division import Pace, divide
from torch import nn

RECIPE = {"damping": 8, "delay": 1, "overlap_backward": True}
CLIP = 0.05


def step_with(optimizer, model, step, count, shares=None, each=lambda: None):
    own = []
    for i in optimizer.micro_batches(count, shares):
        loss(model, step, i).backward()
        own.append(i)
        each()
    optimizer.step()
    optimizer.zero_grad()
    return own


def whole_batch(model, optimizer, step, count, clip=CLIP):
    for i in range(count):
        (loss(model, step, i) / count).backward()
    nn.utils.clip_grad_norm_(model.parameters(), clip)
    optimizer.step()
    optimizer.zero_grad()


def division_of(optimizer):
    return [n for key, n in optimizer.report().items() if key.startswith("micro_batches_")]


def test_no_division_ends_sooner():
    generator = random.Random(0)
    for _ in range(100):
        total, speeds = generator.randint(1, 9), [generator.uniform(0.1, 3) for _ in range(3)]
        every = [c for c in itertools.product(range(total + 1), repeat=3) if sum(c) == total]
        ends = {counts: max(n / s for n, s in zip(counts, speeds)) for counts in every}
        assert ends[tuple(divide(total, speeds))] == min(ends.values())
    assert divide(16, [13, 1, 1, 1]) == [13, 1, 1, 1]
    assert divide(5, [0, 1, 1]) == [0, 3, 2]
    assert divide(4, [1, 100], least=[1, 0]) == [1, 3]


def test_an_idle_replica_is_probed_ever_less_often():
    pace, probes = Pace(torch.device("cpu")), []
    for _ in range(900):
        counts = pace.counts(4, replicas=2, width=1)
        step, _ = pace.begin_step(0, 2)
        pace.posts.post(step, torch.tensor([1.0, 20.0]))
        probes += [step] if counts[1] else []
    # A probe takes 16 more seconds, which is 2 % of 200 steps.
    gaps = [b - a for a, b in zip(probes[2:], probes[3:])]
    assert gaps == [4, 4, 8, 16, 32, 64, 272, 200, 200]


@pytest.mark.parametrize(
    ("count", "options"),
    [
        pytest.param(2, {"overlap_backward": True, "delay": 1}, marks=pytest.mark.core),
        (3, {}),
        (2, {"delay": 1, "transport": "host"}),
        (3, {"overlap_backward": True}),
        (4, {"overlap_backward": True, "delay": 1, "ranks_per_node": 2}),
    ],
    ids=str,
)
@on_ranks()
def test_any_division_gives_the_weights_of_the_whole_batch(count, options):
    model, twin, size = mlp(), mlp(), dist.get_world_size()
    optimizer, adamw = ours(model, max_grad_norm=CLIP, **options), theirs(twin)
    width = options.get("ranks_per_node", 1)
    fixed = ([5] + [1] * size, [0] + [1] * size, [0, 1] + [0] * size)
    with no_warning():
        for step, shares in enumerate([*fixed, None, None]):
            shares = shares and [shares[rank // width] for rank in range(size)]
            own = step_with(optimizer, model, step, 6 + 2 * step, shares)
            whole_batch(twin, adamw, step, 6 + 2 * step)
            optimizer.deliver()
            counts = division_of(optimizer)
            assert sum(counts) == 6 + 2 * step and counts[dist.get_rank()] == len(own)
            assert counts[0] == counts[width - 1]
        # An ordinary step follows.
        loss(model, 9).backward()
        optimizer.step()
        optimizer.deliver()
        whole_batch(twin, adamw, 9, size)
    assert gap(model, twin) < 2 * CLOSE and equal_on_all_ranks(model)
    assert division_of(optimizer) == []


@pytest.mark.parametrize("options", [{"delay": 1}, {}], ids=str)
@on_ranks(2)
def test_a_discarded_batch_does_not_scale_an_ordinary_step(options):
    model, twin = mlp(), mlp()
    # With this eps, the update is proportional to the gradient's scale.
    optimizer, adamw = ours(model, eps=1.0, **options), theirs(twin, eps=1.0)

    def expect_step(step, indices, count):
        optimizer.step()
        optimizer.deliver()
        optimizer.zero_grad()
        for i in indices:
            (loss(twin, step, i) / count).backward()
        adamw.step()
        adamw.zero_grad()
        assert gap(model, twin) < CLOSE

    def run_loop(shares):
        for i in optimizer.micro_batches(8, shares):
            loss(model, 7, i).backward()

    def after_the_loop(shares, set_to_none):
        run_loop(shares)
        optimizer.zero_grad(set_to_none)

    def within_the_loop():
        for i in optimizer.micro_batches(8, [3, 1]):
            loss(model, 7, i).backward()
            optimizer.zero_grad()
            break

    def expect_refusal():
        for _ in range(2):
            with pytest.raises(RuntimeError, match="came after the loop"):
                optimizer.step()
        optimizer.zero_grad()

    def unseen_at_first():
        run_loop([3, 1])
        model.zero_grad()
        loss(model, 8).backward()
        expect_refusal()

    def with_a_kept_iterator():
        indices = optimizer.micro_batches(8, [3, 1])
        loss(model, 7, next(indices)).backward()
        optimizer.zero_grad()
        loss(model, 8).backward()
        expect_refusal()

    ways = [lambda: after_the_loop([3, 1], False), lambda: after_the_loop([1, 0], True)]
    ways += [within_the_loop, unseen_at_first, with_a_kept_iterator]
    with scape_warnings() as texts:
        for step, discard in enumerate(ways):
            discard()
            loss(model, step).backward()
            expect_step(step, range(2), 2)
            assert division_of(optimizer) == []
    assert sum("To repeat the batch" in text for text in texts) == 1

    # One rank alone repeats its part, as that warning advises.
    if dist.get_rank() == 1:
        within_the_loop()
    run_loop([3, 1])
    expect_step(7, range(8), 8)

    # One rank alone discards its part, and the division stays.
    run_loop([3, 1])
    if dist.get_rank() == 1:
        optimizer.zero_grad()
    expect_step(7, range(6), 8)
    assert division_of(optimizer) == [6, 2]


@pytest.mark.parametrize("options", [{"overlap_backward": True}, {}], ids=str)
@on_ranks(2)
def test_a_later_pass_is_refused_whichever_parameter_it_reaches(options):
    for index in range(4):
        model = mlp()
        follower = ours(model, params=[model[0].weight], **options)
        own = {"params": model[2].parameters(), "rank_local": "2.bias", "also_steps": [follower]}
        optimizer = ours(model, **own, **options)
        optimizer.average_gradients(torch.optim.SGD([model[0].bias], 0.5))
        with optimizer.no_sync():
            for i in optimizer.micro_batches(4, [3, 1]):
                loss(model, 0, i).backward()
            [*model.parameters()][index].sum().backward()
        with pytest.raises(RuntimeError, match="came after the loop"):
            optimizer.step()


@on_ranks(4)
def test_the_ranks_of_an_fsdp2_group_get_equally_many():
    mesh = nodes_mesh()
    model, twin = dist.fsdp.fully_shard(mlp(), mesh=mesh["within"]), mlp()
    group = mesh["between"].get_group()
    optimizer = ours(model, max_grad_norm=CLIP, process_group=group, delay=1)
    adamw = theirs(twin)
    # Each rank has another idea of its replica's speed.
    optimizer._replica.pace.stopwatch.seconds = lambda: (1.0, 3.0, 5.0, 7.0)[dist.get_rank()]
    for step, shares in enumerate([[0, 1], [1, 1], [1, 3], None]):
        step_with(optimizer, model, step, 8, shares)
        optimizer.deliver()
        whole_batch(twin, adamw, step, 8)
    assert division_of(optimizer) == [3, 1]
    assert gap(model, twin) < 2 * CLOSE
    with pytest.raises(ValueError, match="expected a multiple of 2"):
        optimizer.micro_batches(7)


@on_ranks(4)
def test_pipeline_stages_and_experts():
    mesh = dist.device_mesh.init_device_mesh(machine.device().type, (2, 2))
    outer, inner = mesh.get_group(0), mesh.get_group(1)
    # Two pipeline stages, here with the same layers, get the same indices.
    model = mlp()
    optimizer = ours(model, RECIPE, process_group=outer, pipeline_group=inner)
    optimizer._replica.pace.stopwatch.seconds = lambda: (1.0, 3.0, 5.0, 7.0)[dist.get_rank()]
    own = [step_with(optimizer, model, step, 4) for step in range(4)]
    assert own[-1] == ([0, 1, 2] if dist.get_rank(outer) == 0 else [3])
    optimizer.deliver()

    # The ranks that share experts get equally many, and the experts get the step's scale.
    model, twin = mlp(), mlp()
    split = {inner: [*model[2].parameters()]}
    experts = ours(model[2], process_group=outer, split=split, eps=1.0)
    optimizer = ours(model[0], also_steps=experts, eps=1.0)
    with pytest.raises(ValueError, match="need equal ones"):
        optimizer.micro_batches(8, [3, 1, 1, 1])
    step_with(optimizer, model, 0, 8, [3, 3, 1, 1])
    for i in ([0, 1, 2, 6], [3, 4, 5, 7])[dist.get_rank(inner)]:
        (loss(twin, 0, i) / 4).backward()
    theirs(twin[2], eps=1.0).step()
    assert gap(model[2], twin[2]) < CLOSE


@on_ranks(2)
def test_other_parameters_get_the_same_scale():
    """A second optimizer's parameters and rank-local ones get the step's scale too."""
    model, twin = mlp(), mlp()
    sgd, twin_sgd = (torch.optim.SGD(each[0].parameters(), 0.5) for each in (model, twin))
    optimizer = ours(model, params=model[2].parameters(), rank_local="2.bias", eps=1.0)
    optimizer.average_gradients(sgd)
    adamw = theirs(twin, twin[2].parameters(), eps=1.0)
    own = []
    for i in optimizer.micro_batches(8, [3, 1]):
        loss(model, 0, i).backward()
        own.append(i)
    optimizer.step(), sgd.step()
    for i in range(8):
        (loss(twin, 0, i) / 8).backward()
    (twin[2].bias.grad,) = torch.autograd.grad(sum(loss(twin, 0, i) for i in own) / 4, twin[2].bias)
    adamw.step(), twin_sgd.step()
    assert gap(model, twin) < CLOSE


@pytest.mark.parametrize("options", [{"overlap_backward": True}, {"max_grad_norm": 1e6}], ids=str)
@on_ranks(2)
def test_a_second_optimizer_divides_only_the_passes_of_a_loop(options):
    model, twin = mlp(), mlp()
    sgd, twin_sgd = (torch.optim.SGD(each[0].parameters(), 0.5) for each in (model, twin))
    optimizer = ours(model, params=model[2].parameters(), lr=0.0, **options)
    optimizer.average_gradients(sgd)
    for discards in True, False:  # The discriminator of a GAN discards the generator's passes.
        for step, count in enumerate([8, 4]):
            step_with(optimizer, model, step, count, [3, 1])
            sum(loss(twin, step, i) / count for i in range(count)).backward()
        if discards:
            sgd.zero_grad(), twin_sgd.zero_grad()
        loss(model, 2).backward(inputs=[*model[0].parameters()])
        sum(loss(twin, 2, i) / 2 for i in range(2)).backward()
        for each in sgd, twin_sgd:
            each.step(), each.zero_grad()
        assert gap(model[0], twin[0]) < CLOSE


@on_ranks(2)
def test_a_rank_without_micro_batches_takes_part():
    """Rank 0 never computes. It has to get the buffers, and a loss scale."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(32), mlp()).to(machine.device())
    optimizer = ours(model, RECIPE, max_grad_norm=1.0)
    scaler = scape.GradScaler(machine.device().type, init_scale=4.0)
    with no_warning():
        for step in range(4):
            for i in optimizer.micro_batches(2, [0, 1]):
                scaler.scale(loss(model, step, i)).backward()
            scaler.step(optimizer)
            scaler.update()
        optimizer.deliver()
    assert model[0].num_batches_tracked == 8 and equal_on_all_ranks([*model.buffers()])
    assert equal_on_all_ranks(model)


def trained(shares, options, **more):
    model = mlp()
    optimizer = ours(model, options, **more)
    for step in range(machine.size(6, emulated=4)):
        step_with(optimizer, model, step, 4, shares)
    optimizer.deliver()
    return model


@on_ranks(2)
def test_the_bases_of_an_idle_rank_are_learnt():
    # At density 1, only the bases could tell which rank has computed the batch.
    damped = {**DENSE, "damping": 8, "delay": 1, "overlap_backward": True}
    first, second = trained([1, 0], damped), trained([0, 1], damped)
    assert gap(first, second) < CLOSE < 1e-3 < gap(first, trained([1, 0], damped, damping=0))


@pytest.mark.gloo_only("it replaces the host's clock")
@pytest.mark.parametrize("options", [RECIPE, {}], ids=str)
@on_ranks(2)
def test_the_division_follows_the_speeds(options):
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    stopwatch.time, model = clock, mlp()
    optimizer, steps = ours(model, options), itertools.count()

    def divisions(count, seconds):
        def compute():
            clock.now += seconds[dist.get_rank()]

        found = []
        for _ in range(count):
            clock.now += 100 * dist.get_rank()  # as for an evaluation or a checkpoint
            own = step_with(optimizer, model, next(steps), 10, each=compute)
            found.append(len(own) if dist.get_rank() == 0 else 10 - len(own))
        return found

    assert divisions(6, [4, 1]) == [5, 5, 5, 5, 2, 2]
    assert division_of(optimizer) == [2, 8]
    assert divisions(1, [4, 50]) + divisions(5, [4, 1]) == [2] * 6
    assert divisions(6, [4, 3]) == [2, 2, 2, 2, 4, 4]
    assert divisions(6, [30, 1])[-1] == 0
    assert divisions(10, [1, 1])[-1] == 5
    optimizer.regroup(None)
    assert divisions(1, [4, 1]) == [5] and divisions(5, [4, 1])[-1] == 2
    optimizer.deliver()
    assert equal_on_all_ranks(model)


def set_sync_debug_mode(mode):
    if machine.on_gpu():
        torch.cuda.set_sync_debug_mode(mode)


@pytest.mark.parametrize("transport", [None, "host"])
@on_ranks(2)
def test_measuring_adds_no_collective_and_no_synchronization(transport):
    model = mlp()
    optimizer, x = ours(model, RECIPE, transport=transport), torch.ones(32, device=machine.device())

    def collectives(steps, own, on_sync="default"):
        with logged() as log:
            set_sync_debug_mode(on_sync)
            for _ in range(steps):
                for _ in own():
                    model(x * dist.get_rank()).sum().backward()
                optimizer.step()
            set_sync_debug_mode("default")
            optimizer._replica.deliver()
        return len(log)

    collectives(17, lambda: optimizer.micro_batches(2))  # The next audit is in step 32.
    assert min(optimizer._replica.pace._seconds) > 0
    plain = collectives(2, lambda: [0])
    on_sync = "error" if transport is None else "default"
    assert collectives(4, lambda: optimizer.micro_batches(2), on_sync) == 2 * plain > 0


@on_ranks(2)
def test_refusals():
    model = mlp()
    optimizer = ours(model, overlap_backward=True)
    for count, shares, text in [
        (0, None, "1 or more"),
        (4, [1], "1 entries for 2"),
        (4, [0, 0], "not only 0"),
        (4, [1, -1], "from 0 up"),
        (4, [1, float("nan")], "from 0 up"),
    ]:
        with pytest.raises(ValueError, match=f"^scape: .*{text}"):
            optimizer.micro_batches(count, shares)
    with pytest.raises(TypeError):
        optimizer.micro_batches(2.5)
    with optimizer.no_sync():
        loss(model, 0).backward()
    with pytest.raises(RuntimeError, match="already has gradients"):
        optimizer.micro_batches(4)
    optimizer.step()
    step_with(optimizer, model, 0, 4)
    with one_warning("before the end of the loop"):
        for i in optimizer.micro_batches(4):
            loss(model, i).backward()
            break
        optimizer.step()
    with one_warning("before the iterator of micro_batches() had ended"):
        kept = optimizer.micro_batches(2, [1, 1])
        loss(model, next(kept)).backward()
        optimizer.step()
    with pytest.raises(RuntimeError, match="division of micro-batches differs"):
        for step in range(3):
            step_with(optimizer, model, step, 4 + 2 * dist.get_rank())
    synced = nn.SyncBatchNorm(4).to(machine.device())
    with pytest.raises(ValueError, match="SyncBatchNorm"):
        ours(synced).micro_batches(4)
