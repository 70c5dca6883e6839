# SPDX-License-Identifier: Apache-2.0
"""Calls of earlier releases that `_compat` forwards to today's step, which gives the same bits."""

from __future__ import annotations

import gc
import inspect
from collections.abc import Callable
from typing import Any

import pytest
import released_signatures
import scape
import torch
import torch.distributed as dist
from reference import ADAM, SPARSE, flat, loss, mlp, ours, train
from scape import adamw_state, joint, state
from scape.backward import BackwardHooks
from scape.private_groups import PrivateGroups
from scape.step import Request, take_step
from scape.sync import Sync
from scape.worker import worker_beside

pytestmark = pytest.mark.gloo_only
CPU, STEPS = torch.device("cpu"), 6
OPTIONS = {  # 0.4.0 had no others
    **SPARSE,
    **{"rule": "adamw", "beta1": 0.9, "beta2": 0.95, "epsilon": 1e-6, "max_norm": 0.0},
    **{"wire": "float4", "block_length": 16, "lag": 1, "ramp_power": 1},
    **{"offload_residual": False, "residual_dtype": "float32"},
}


class Assembled:
    """An optimizer from the released modules, as 0.4.0 put it together."""

    def __init__(self, buckets: int = 0, overlap: bool = False, ranks_per_node: int = 1) -> None:
        self.model = model = mlp()
        self.groups = [{"params": [*model.parameters()], **ADAM}]
        self.settings = [scape.groups.settings_of(self.groups[0], SPARSE["density"])]
        self.parameters = scape.parameters.trained(self.groups, model)
        replicas = scape.communicator.Communicator(None, CPU)
        rank_local = scape.rank_local.RankLocal(model, [], False)
        parts = scape.parallel.ModelParts(None, None)
        declared = scape.declared.Declared(None, None, model)
        audit = scape.audit.Audit(replicas, parts, self.parameters, rank_local, declared, set())
        local = scape.local_optimizer.LocalOptimizer([], rank_local, "adamw", replicas)
        private = PrivateGroups(None, ranks_per_node, CPU) if overlap else None
        how = ranks_per_node, None, buckets, private, 1.0
        self.sync = Sync(self.parameters, local, replicas, parts, audit, *how)
        self.sync.start(OPTIONS, self.settings)

    def feed_for(self, _: torch.Tensor | None = None) -> Any:
        self.sync.begin(self.settings, 0.0, None)
        return self.sync.feed

    def step(self) -> None:
        take_step([Request(sync=self.sync, settings=self.settings, resets=0)], 0.0, None, False)
        self.model.zero_grad()

    def expect_todays_weights(self, **options: Any) -> None:
        model = mlp()
        same = {name: OPTIONS[name] for name in ("wire", "block_length", "lag", "ramp_power")}
        train(model, ours(model, SPARSE, **same, **options), STEPS)
        assert flat(model).equal(flat(self.model))


def hooks() -> None:
    run, seen = Assembled(buckets=2, overlap=True), []
    hooks = BackwardHooks(run.feed_for, observers=[lambda p, g: seen.append((p.name, g.shape))])
    hooks.watch(parameters=run.parameters)
    for step in range(STEPS):
        assert not hooks.has_taken(run.model.parameters())
        loss(run.model, step).backward()
        assert hooks.has_taken(tensors=run.model.parameters())
        assert not hooks.has_taken([torch.zeros(1)])
        with pytest.raises(RuntimeError, match="clip_grad_norm_"):
            torch.nn.utils.clip_grad_norm_(run.model.parameters(), 1)
        run.step()
        hooks.end_step()
    assert sorted(seen) == sorted([(p.name, p.tensor.shape) for p in run.parameters] * STEPS)
    run.expect_todays_weights(buckets=2, overlap_backward=True)


def feed() -> None:
    run = Assembled(buckets=2)
    for step in range(STEPS):
        loss(run.model, step).backward()
        feed = run.feed_for()
        for k, p in enumerate(feed.parameters):
            feed.add(k, gradient := feed.take(k), last=True)
            assert p.tensor.grad is None
            gradient.fill_(torch.nan)  # it has been read
        run.step()
    run.expect_todays_weights(buckets=2, overlap_backward=True)


def step_by_hand(run: Assembled, add: Callable[[Any, int, torch.Tensor], None]) -> None:
    (bucket,) = run.sync.buckets
    count = len(bucket.parameters)
    for step in range(STEPS):
        loss(run.model, step).backward()
        bucket.begin(0.0, None)
        for i in reversed(range(count)):
            add(bucket, i, bucket.parameters[i].tensor.grad)
        bucket.set_arguments(run.settings, None)
        bucket.check()
        bucket.reduce()
        bucket.count_step(torch.ones(count), [True] * count)
        bucket.update(frozen=[], still=[], wait_for_masks=True)
        bucket.select(wait_for_masks=True)
        run.model.zero_grad()


def bucket(ranks_per_node: int = 1) -> None:
    def add(bucket: Any, i: int, gradient: torch.Tensor) -> None:
        bucket.add_gradient(i, gradient, last=False)
        bucket.add_gradient(i, None, last=True)

    step_by_hand(run := Assembled(buckets=2, ranks_per_node=ranks_per_node), add)
    run.expect_todays_weights(buckets=2, overlap_backward=True, ranks_per_node=ranks_per_node)


def bucket_in_a_node() -> None:
    bucket(ranks_per_node=2)


def engine() -> None:
    def add_in_forward_order(bucket: Any, i: int, _: torch.Tensor) -> None:
        i = len(bucket.parameters) - 1 - i
        bucket.engine.add_gradient(i, bucket.parameters[i].tensor.grad, last=True)

    step_by_hand(run := Assembled(buckets=2), add_in_forward_order)
    run.expect_todays_weights(buckets=2, overlap_backward=True)


def saving() -> None:
    first, second = Assembled(), Assembled()
    for step in range(3):
        loss(first.model, step).backward()
        first.step()
    parts = state.own_parts(sync=first.sync, groups=first.groups, placeholders=False)
    assert state.bucket_key(rank=dist.get_rank(), bucket=0) in parts
    assert scape.replica_keys.this_replica(sync=first.sync).key in parts
    second.model.load_state_dict(first.model.state_dict())
    saved = state.SavedState(parts=parts, sync=second.sync)
    saved.read()
    saved.restore()
    for step in range(3, STEPS):
        loss(second.model, step).backward()
        second.step()
    second.expect_todays_weights()

    sync, (bucket,) = second.sync, second.sync.buckets
    entry = adamw_state.gather_entry(bucket=bucket, i=0, step=STEPS, replicas=sync.replicas)
    exported = adamw_state.export_state(sync=sync)[bucket.parameters[0].tensor]
    assert entry["exp_avg"].any() and entry["exp_avg"].equal(exported["exp_avg"])
    adamw_state.set_master_weights(sync=sync, masters=adamw_state.master_weights(sync=sync))
    theirs = {"state": {0: entry}, "param_groups": [{"params": [0]}]}
    adamw_state.AdamWState(theirs, [{"params": [bucket.parameters[0].tensor]}], sync=sync)
    names = [p.saved_name for p in bucket.parameters]
    (match,) = scape.state_names.match_buckets(saved=[names], buckets=[bucket])
    assert (match.bucket, match.indices) == (0, [*range(len(names))])
    assert scape.listing.Listing(second.groups, buckets=[bucket]).follow(second.groups) is None


def sums() -> None:
    sync = Assembled(ranks_per_node=2).sync
    for operation, result in (dist.ReduceOp.SUM, 3), (dist.ReduceOp.MAX, 2):
        sync.reduce_within_node(value := torch.tensor([1.0 + dist.get_rank()]), operation)
        assert value.item() == result
    with pytest.raises(ValueError, match="SUM or MAX"):
        sync.reduce_within_node(value, dist.ReduceOp.MIN)
    alone = [dist.new_group([rank]) for rank in range(2)][dist.get_rank()]
    scape.parallel.ModelParts(alone, dist.group.WORLD).add(value)
    assert value.item() == 4
    other = torch.optim.SGD([weight := torch.zeros(1, requires_grad=True)], lr=1)
    second = scape.second_optimizer.SecondOptimizer(other, sync.replicas)
    weight.grad = torch.tensor([float(dist.get_rank())])
    assert second.join_step(needed=True) and weight.grad.item() == 0.5


def marked_groups() -> None:
    for in_step in False, True:
        groups = PrivateGroups(None, 1, CPU)
        between = groups.between
        groups.mark(in_step=True)
        groups.mark(in_step=in_step)
        del groups
        gc.collect()
        assert (PrivateGroups(None, 1, CPU).between is between) != in_step


def checks() -> None:
    scape.topology.check_request(2, group=None, sharded=False)
    with pytest.raises(ValueError, match="ranks_per_node needs"):
        scape.topology.check_request(2, None, True)
    follower = ours(mlp())
    assert joint.optimizers_of(follower, scape.SparseAdamW) == [follower]
    leader = ours(mlp(), also_steps=follower)
    with pytest.raises(ValueError, match="already shares"):
        joint.optimizers_of([follower], scape.SparseAdamW)
    joint.expect_joinable(leader, parts=(parts := scape.parallel.ModelParts(None, None)))
    follower.max_grad_norm = 2
    with pytest.raises(ValueError, match="max_grad_norm=2"):
        joint.expect_joinable(leader, parts)


def sketch() -> None:
    from scape.integrations.sketch import Sketch

    tensors = [torch.ones(n, requires_grad=True) for n in (300_000, 1000, 1000)]
    sketch = Sketch(CPU)
    for p in scape.parameters.trained([{"params": tensors}], None) * 2:
        sketch.add_gradient(p, p.tensor.detach() * (300_000 / p.length) ** 0.5 * dist.get_rank())
    assert sketch.mean_norm(None, None).item() == pytest.approx(900_000**0.5, rel=0.1)


@pytest.mark.parametrize(
    "use",
    [hooks, feed, bucket, bucket_in_a_node, engine, saving, sums, marked_groups, checks, sketch],
)
def test_it_is_forwarded(ranks: Callable[..., Any], use: Callable[[], None]) -> None:
    ranks(2, use)


def test_a_job_reads_one_tensor_or_none() -> None:
    worker, done = worker_beside(CPU), []
    for reads in None, torch.zeros(()):
        worker.submit(lambda: done.append(True), reads)
    worker.wait()
    assert len(done) == 2


@pytest.mark.parametrize(
    "today",
    [
        lambda a, c=0: None,
        lambda b, a=0: None,
        lambda a, b: None,
        lambda a, b=0, *, c: None,
        lambda a, c=0, b=0: None,
        lambda a, *, b=0: None,
    ],
)
def test_a_changed_signature_does_not_bind(today: Callable[..., None]) -> None:
    released_signatures.bind(inspect.signature(lambda a, b=0, c=0: None), ["a", "b="])
    with pytest.raises(TypeError):
        released_signatures.bind(inspect.signature(today), ["a", "b="])
