# SPDX-License-Identifier: Apache-2.0
"""ranks_per_node, with two nodes of two ranks."""

from __future__ import annotations

import copy
import os
import signal
from datetime import timedelta
from pathlib import Path
from unittest import mock

import machine
import pytest
import scape
import torch
import torch.distributed as dist
from collective_log import logged
from conftest import Ranks
from forking import on_ranks
from reference import no_warning
from runs import WAYS, Run
from scape._comm import grouped
from scape._comm.node import NodeCommunicator
from small_model import loss
from torch import nn


@on_ranks(4)
def test_at_density_1_it_is_adamw_with_clipping():
    for ranks_per_node in 2, 4:
        run = Run(ranks_per_node=ranks_per_node, density=1, wire="float32")
        theirs = copy.deepcopy(run.model)
        ddp = nn.parallel.DistributedDataParallel(theirs, find_unused_parameters=True)
        dense = torch.optim.AdamW(theirs.groups(), 2e-3, (0.9, 0.95))
        for step in range(8):
            loss(ddp, step).backward()
            norm = nn.utils.clip_grad_norm_(theirs.parameters(), 0.1).item()
            dense.step()
            dense.zero_grad()
            run.train(step, step + 1)
            assert norm > 0.1
            assert run.optimizer.report()["gradient_norm"] == pytest.approx(norm, rel=1e-4)
            assert run.optimizer.report()["density"] == 1
        torch.testing.assert_close(run.model.state_dict(), theirs.state_dict(), atol=1e-6, rtol=0)


@on_ranks(4)
def test_gradients_may_be_missing_and_slices_empty():
    """Only rank 3 has a gradient, and its slice is empty."""
    used, unused = (
        nn.Parameter(torch.ones(shape, device=machine.device())) for shape in [(5, 7), 3]
    )
    with pytest.raises(ValueError, match="ramp_steps is not set"):
        scape.SparseAdamW([used, unused], damping=0, ranks_per_node=2)
    optimizer = scape.SparseAdamW([used, unused], 0.1, density=1, wire="float32", ranks_per_node=2)
    if dist.get_rank() == 3:
        used.sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    torch.testing.assert_close(used, torch.full_like(used, 1 - 0.1 * 0.01 - 0.1))
    assert unused.eq(1).all()
    assert used.grad.eq(1).all() if dist.get_rank() == 3 else used.grad is None


@on_ranks(3)
def test_tensors_of_any_length_travel_in_chunks_through_a_node_of_three():
    lengths = [0, 1, 700, 192, 0, 1025, 5, 0]

    def gradient(step, i, rank):
        values = (torch.arange(lengths[i], device=machine.device()) * (rank + 2) + step + i) % 7
        return None if (step, i) == (1, 2) and rank > 0 else 3.0 * values + 3

    for buckets in None, 1, 3:
        ours, theirs = (
            [nn.Parameter(torch.ones(n, device=machine.device())) for n in lengths] for _ in "ab"
        )
        small = dict.fromkeys(["HOST_ROWS_BYTES", "LEAST_GPU_ROWS_BYTES"], 3072)
        with mock.patch.multiple("scape._engine.node_part", **small):
            options = {"ranks_per_node": 3, "buckets": buckets, "overlap_backward": bool(buckets)}
            optimizer = scape.SparseAdamW(ours, 0.1, density=1, wire="float32", **options)
        dense = torch.optim.AdamW(theirs, 0.1, (0.9, 0.95))
        for step in range(3):
            for i, (p, q) in enumerate(zip(ours, theirs)):
                terms = [gradient(step, i, rank) for rank in range(3)]
                p.grad, q.grad = terms[dist.get_rank()], sum(g for g in terms if g is not None) / 3
            optimizer.step()
            dense.step()
        torch.testing.assert_close(ours, theirs, atol=1e-6, rtol=0)


def gathered(shapes, device, group=None, buckets=None):
    """Returns the weights after two steps, and whether they passed through the staging buffer."""
    weights = [nn.Parameter(torch.ones(shape, device=device)) for shape in shapes]
    options = {"process_group": group, "buckets": buckets, "overlap_backward": bool(buckets)}
    stage = NodeCommunicator.gather_rows
    with mock.patch.object(NodeCommunicator, "gather_rows", autospec=True) as staged:
        staged.side_effect = stage
        optimizer = scape.SparseAdamW(
            weights, 0.1, damping=0, ramp_steps=0, ranks_per_node=dist.get_world_size(), **options
        )
        for step in range(2):
            for p in weights:
                values = (torch.arange(p.numel()) * (dist.get_rank() + 2) + step) % 7 - 3.0
                p.grad = values.view_as(p).to(device)
            optimizer.step()
    return torch.cat([p.detach().flatten() for p in weights]).cpu(), staged.called


def in_place() -> None:
    gloo, device = dist.new_group(backend="gloo"), machine.device()
    mostly_even, uneven = [(16, 32), (7, 29), (256,), (0,), (8, 64), (3,)], [(7, 29)] * 4
    for shapes, buckets in (mostly_even, 2), (mostly_even, None), (uneven, 2):
        expected, _ = gathered(shapes, "cpu", gloo, buckets)
        weights, staged = gathered(shapes, device, buckets=buckets)
        assert torch.equal(weights, expected)
        assert staged == (shapes is uneven)


@pytest.mark.gpu_only
def test_weights_are_gathered_in_place_unless_an_abort_needs_them(ranks: Ranks) -> None:
    ranks(4, in_place)
    ranks.environment = lambda _: {"TORCH_NCCL_BLOCKING_WAIT": "1"}
    assert all(ranks(2, lambda: gathered([(16, 32)], machine.device())[1]))


@pytest.mark.gpu_only
@pytest.mark.parametrize("nccl", ["any", pytest.param("NVIDIA's", marks=pytest.mark.nvidia)])
@on_ranks(2)
def test_a_nodes_weights_are_gathered_in_one_call(nccl):
    """Buckets split every tensor evenly. Without them, the node splits the model as a whole."""
    shapes, gloo = [(16, 32)] * 5, dist.new_group(backend="gloo")
    for buckets, expected in (1, [[5, 5], []]), (None, [[1, 1], [4, 4]]):
        names = "all_gather_each", "broadcast_each"
        spies = {name: mock.Mock(wraps=getattr(grouped, name)) for name in names}
        with mock.patch.multiple(grouped, **spies):
            weights, staged = gathered(shapes, machine.device(), buckets=buckets)
        tensors = [[len(call.args[0]) for call in spy.call_args_list] for spy in spies.values()]
        assert not staged and tensors == expected
        assert torch.equal(weights, gathered(shapes, "cpu", gloo, buckets)[0])


@pytest.mark.core
@on_ranks(4)
def test_an_inf_in_one_slice_makes_all_skip():
    expected = Run(ranks_per_node=2).train(0, 3)
    for unscale in False, True:
        run, scaler = (
            Run(ranks_per_node=2),
            scape.GradScaler(machine.device().type, init_scale=1024.0),
        )
        for step in range(4):
            scaler.scale(loss(run.model, step)).backward()
            if step == 3 and dist.get_rank() == 3:
                run.model.tokens.weight.grad[0, 0] = torch.inf
            if unscale:
                scaler.unscale_(run.optimizer)
            scaler.step(run.optimizer)
            scaler.update()
            run.optimizer.zero_grad()
        assert run.optimizer.report()["skipped"]
        assert scaler.get_scale() == 512
        assert run.weights() == expected


def traffic() -> float:
    """Returns the bytes from the other node, over those of a dense bf16 all-reduce of two nodes."""
    model = nn.Linear(1024, 512).to(machine.device())
    n = sum(p.numel() for p in model.parameters())
    optimizer = scape.SparseAdamW(
        model.parameters(), ramp_steps=0, max_grad_norm=1.0, ranks_per_node=2
    )
    for _ in range(3):
        model(torch.randn(4, 1024).to(machine.device())).square().sum().backward()
        with logged() as calls:
            optimizer.step()
    received = sum(call.received() for call in calls if call.ranks not in ([0, 1], [2, 3]))
    report, memory = optimizer.report(), optimizer.memory()
    assert report["bytes"] == received
    assert report["node_bytes"] == 4 * n
    assert report["density"] == pytest.approx((0.1 * 1024 + 1) * 512 / n, rel=1e-3)
    assert memory["residual"] == 4 * n / 2
    assert memory["shard"] == pytest.approx(14 * n / 4, rel=0.1)
    # NCCL needs equal blocks.
    staging = optimizer._replica.parameter_sets[0].comm.stagings[0].nbytes
    assert staging <= (n / 2 if machine.on_gpu() else 0)
    # So small a model travels in one chunk, which gloo's all-to-all needs twice.
    chunks = 4 * n * (1 if machine.on_gpu() else 2)
    assert memory["scratch"] - staging - chunks == pytest.approx((4 + 1) * n / 2, rel=0.1)
    return float(received / (2 * n))


def test_a_link_carries_at_most_5_percent_of_dense_bf16(ranks: Ranks) -> None:
    shares = ranks(4, traffic)
    links = sum(shares[:2]), sum(shares[2:])
    print("shares of dense bf16:", links)
    assert all(0.025 < link <= 0.05 for link in links)


def save_and_go_on(folder: Path, kill: bool) -> None:
    run = Run(ranks_per_node=2)
    run.train(0, 4)
    run.save(folder)
    run.train(4, 5)
    if kill and dist.get_rank() == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    run.train(5, 8)


def resume(folder: Path) -> bytes:
    expected = Run(ranks_per_node=2).train(0, 8)
    for way in WAYS:
        run = Run(ranks_per_node=2)
        run.load(folder, way)
        assert run.train(4, 8) == expected
    return expected


@pytest.mark.gpu_only
def test_it_resumes_exactly(ranks: Ranks, tmp_path: Path) -> None:
    ranks(4, save_and_go_on, tmp_path, False)
    assert len(set(ranks(4, resume, tmp_path))) == 1


@pytest.mark.gloo_only("NCCL waits for its timeout, and then torch ends the process")
def test_it_resumes_exactly_after_a_kill(ranks: Ranks, tmp_path: Path) -> None:
    *others, killed = ranks(4, save_and_go_on, tmp_path, True, may_fail=True)
    assert killed == "ended with exit code -9"
    assert all("another rank is gone" in answer for answer in others)
    assert len(set(ranks(4, resume, tmp_path))) == 1


def with_equal_gradients(folder: Path, way: str | None) -> bytes:
    """The last step is dense and its gradient is the same for any number of nodes."""
    run = Run(ranks_per_node=2, density=1, wire="float32", max_grad_norm=None)
    if way:
        run.load(folder, way)
    else:
        run.train(0, 3)
        run.save(folder)
    sum(p.sum() for p in run.model.parameters()).div(1024).backward()
    run.optimizer.step()
    return run.weights()


def test_the_number_of_nodes_may_change(ranks: Ranks, tmp_path: Path) -> None:
    expected = ranks(4, with_equal_gradients, tmp_path, None)
    for way in "planner", "consolidated":
        assert ranks(2, with_equal_gradients, tmp_path, way) == expected[:2]


@on_ranks(4)
def test_nodes_are_found_or_refused_on_all_ranks():
    rank, timeout = dist.get_rank(), timedelta(seconds=123)
    for nodes, value, text in (
        ("0001", "auto", r"\(node 0\) has 3 and .* has 1"),
        ("0111", "auto", r"\(node 0\) has 1 and .* has 3"),
        ("0001", 2, "equally many ranks"),
        ("0000", 3, "4 ranks do not divide into nodes of 3"),
        ("0101", "auto", "must be consecutive"),
        ("0011", 2 if rank else 1, "ranks_per_node.* differs"),
        *(("0011", bad, "a positive integer or 'auto'") for bad in (0, 2.0, True, "2")),
    ):
        os.environ["GROUP_RANK"] = nodes[rank]
        with pytest.raises(ValueError, match=text):
            Run(ranks_per_node=value)
    for nodes, value, text in (
        ("0101", 2, "dense gradients between hosts"),
        ("0123", 1, None),
        ("0123", 2, None),  # two sites
        ("0122", 2, None),
        ("0000", 1, None),
        ("0011", 1, r'2 replicas share .* \(node 0\).*ranks_per_node="auto"'),
        ("0011", 1, None),  # only once
        ("0011", 4, "dense gradients between hosts"),
    ):
        os.environ["GROUP_RANK"] = nodes[rank]
        with no_warning() if text is None else pytest.warns(UserWarning, match=text):
            Run(ranks_per_node=value)

    run = Run(ranks_per_node="auto", process_group=dist.new_group(timeout=timeout))
    run.train(0, 3)  # these steps audit all ranks
    with logged() as calls:
        run.train(3, 4)
    assert {tuple(call.ranks) for call in calls} == {(rank & 2, rank | 1), (rank & 1, rank | 2)}
    for call in calls:
        assert call.arguments["group"]._get_backend(machine.device()).options._timeout == timeout


@pytest.mark.gloo_only("the choice does not depend on the device")
@on_ranks(4)
def test_a_recipe_sums_within_hosts_where_it_can():
    for nodes, options, expected in (
        ("0011", {}, 2),
        ("0011", {"ranks_per_node": 1}, 1),
        ("0011", {"recipe": None}, 1),
        *((nodes, {}, 1) for nodes in ("0000", "0123", "0001", "0101")),
    ):
        os.environ["GROUP_RANK"] = nodes[dist.get_rank()]
        model = torch.nn.Linear(8, 8)
        how = {"recipe": "recommended", "model": model, **options}
        assert scape.SparseAdamW(model.parameters(), **how)._replica.ranks_per_node == expected


@on_ranks(4)
def test_only_the_ranks_of_a_subgroup_make_its_nodes():
    """Ranks 0 to 2 are a job of their own. Rank 3 takes no part, and has other groups."""
    rank, three = dist.get_rank(), dist.new_group([0, 1, 2])
    pairs, _ = dist.new_subgroups_by_enumeration([[0, 1], [2, 3]])
    if rank < 3:
        with pytest.raises(ValueError, match="node 0 has 2 and node 1 has 1 of process_group"):
            Run(ranks_per_node=2, process_group=three)
    options = {"density": 1, "wire": "float32", "max_grad_norm": None, "ranks_per_node": 4}
    for group, overlap in (three, False), (three, True), (pairs, False), (pairs, True):
        if rank < 3 or group is pairs:
            flat = Run(**{**options, "ranks_per_node": 1}, process_group=group)
            run = Run(**options, process_group=group, overlap_backward=overlap)
            flat.train(0, 2)
            run.train(0, 2)
            assert run.optimizer.report()["node_bytes"] > 0
            torch.testing.assert_close(run.model.state_dict(), flat.model.state_dict())
    dist.barrier(dist.new_group())  # torch's own count of groups is still equal on all ranks


@on_ranks(4)
def test_two_groups_run_at_once_only_on_request():
    weights = []
    for ranks_per_node, overlap in (2, None), (2, True), (1, None), (1, False):
        run = Run(ranks_per_node=ranks_per_node, overlap_masks=overlap)
        with logged() as calls:
            weights.append(run.train(0, 3))
        running = ranks_per_node == 1 if overlap is None else overlap
        assert any(call.pending for call in calls) == running
        assert any(call.beside_another_group for call in calls) == bool(overlap)
    assert weights[::2] == weights[1::2]
