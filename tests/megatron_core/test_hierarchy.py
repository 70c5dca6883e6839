# SPDX-License-Identifier: Apache-2.0
"""ranks_per_node under Megatron, with two nodes of two replicas."""

import copy

import pytest
import torch
import torch.distributed as dist
from forking import on_ranks
from megatron.core.transformer.dot_product_attention import DotProductAttention
from small_gpt import EXACT, EXPERTS, OVERLAP, SPARSE, Run, start
from socket_bytes import sent_to

slow = pytest.mark.slow
REPLICAS_LAST = {"order": "tp-cp-ep-pp-dp"}


def nodes():
    return {"ranks_per_node": dist.get_world_size() // 2}


def attend_within_each_rank():
    """Only Transformer Engine attends across context-parallel ranks. No optimizer can tell."""
    construct = DotProductAttention.__init__

    def local(self, config, *args, **kwargs):
        config = copy.copy(config)
        config.context_parallel_size = 1
        construct(self, config, *args, **kwargs)

    DotProductAttention.__init__ = local


def between_nodes(**options):
    """The bytes of a step without an audit, summed over the ranks."""
    run, size = Run({**SPARSE, **options}, hidden_size=128).train(5), dist.get_world_size() // 2
    others = [r for r in range(2 * size) if r // size != dist.get_rank() // size]
    with sent_to(others, run.optimizer.optimizer) as sent:
        run.train(1)
    total = torch.tensor(sent.bytes)
    dist.all_reduce(total)
    return total.item()


def one_replica_per_node():
    start()
    return between_nodes()


def two_replicas_per_node():
    start()
    difference = Run({**EXACT, **nodes()}).train(6).distance(Run().train(6))
    return difference, between_nodes(**nodes()), between_nodes()


@pytest.mark.gloo_only("counts the bytes of sockets")
def test_it_is_adam_and_sends_the_bytes_of_one_replica_per_node(ranks):
    difference, with_nodes, flat = ranks(4, two_replicas_per_node)[0]
    single = ranks(2, one_replica_per_node)[0]
    print({"difference": difference, "bytes": single, "with nodes": with_nodes, "flat": flat})
    assert difference < 1e-6
    assert with_nodes == pytest.approx(single, rel=0.1) and flat > 1.3 * single


def feature(folder, layout, options, sizes):
    attend_within_each_rank()
    start(**layout)
    dense, exact = Run(**options).train(3), Run({**EXACT, **nodes()}, **options).train(3)
    difference = exact.distance(dense)
    assert difference < 1e-6 and exact.norm == pytest.approx(float(dense.norm), rel=1e-5)
    optimizers = filter(None, (exact.optimizer.optimizer, exact.optimizer.experts))
    assert [optimizer._replica.ranks_per_node for optimizer in optimizers] == sizes

    sparse = {**SPARSE, "ramp_steps": 2, "buckets": 2, **nodes()}
    run = Run(sparse, ddp=OVERLAP, **options).train(3).save(folder / "saved").train(1)
    run.backward()
    assert run.optimizer.optimizer._replica.in_step  # gradients are on their way
    assert run.step().copies_are_equal()
    assert Run(sparse, seed=1, **options).load(folder / "saved").train(2).distance(run) == 0
    return difference


# The ranks, the layout, the model, and each optimizer's replicas per node.
FEATURES = {
    "replicas": (4, {}, {}, [2]),
    "context parallelism": (4, {"context_parallel_size": 2}, {}, [2]),
    "experts within a node": (4, {"ep": 2}, EXPERTS, [2, 1]),
    "replicated experts": (8, {"ep": 2}, EXPERTS, [4, 2]),
    "tensor parallelism": (8, {"tp": 2}, {"sequence_parallel": True}, [2]),
    "tied stages": (8, {"pp": 2, **REPLICAS_LAST}, {}, [2]),
}


@slow
@pytest.mark.gloo_only("GPUs have a shorter case, since they may be emulated")
@pytest.mark.parametrize("name", FEATURES)
def test_a_feature_matches_adam_overlaps_and_resumes(ranks, tmp_path, name):
    count, *arguments = FEATURES[name]
    print({"difference": ranks(count, feature, tmp_path, *arguments)[0]})


@slow
@on_ranks(4)
def test_a_node_sums_float32_gradients_of_bfloat16_weights_in_float32():
    start()
    run = Run({**EXACT, **nodes()}, ddp=OVERLAP, bf16=True, adam={"clip_grad": 0.0}, num_layers=1)
    run.backward()
    means = [p.main_grad / 4 for p in run.parameters()]
    for mean in means:
        dist.all_reduce(mean)
    state = run.step().optimizer.optimizer.adamw_state_dict()["state"]
    moments = dict(zip(run.optimizer.get_parameters(), state.values()))
    for p, mean in zip(run.parameters(), means):  # bfloat16 would keep only 8 bits
        torch.testing.assert_close(moments[p]["exp_avg"], 0.1 * mean.cpu(), rtol=1e-5, atol=1e-8)
    assert run.train(1).copies_are_equal()
