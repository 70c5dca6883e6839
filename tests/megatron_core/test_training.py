# SPDX-License-Identifier: Apache-2.0
"""scape beside Megatron's own DDP and Adam."""

import pytest
import scape
import torch
import torch.distributed as dist
from forking import on_ranks
from megatron.core import parallel_state
from small_gpt import EXACT, EXPERTS, OVERLAP, SPARSE, Run, largest, start
from socket_bytes import sent_to

slow = pytest.mark.slow
long = pytest.mark.gloo_only("GPUs have a shorter case, since they may be emulated")
EVEN = {"moe_token_dispatcher_type": "allgather"}  # gloo gathers only blocks of one size


def bytes_between_replicas(run):
    """In a step without an audit, summed over the ranks."""
    replicas = dist.get_process_group_ranks(parallel_state.get_data_parallel_group())
    with sent_to(replicas, run.optimizer.optimizer) as sent:
        run.train(3)
    total = torch.tensor(sent.bytes)
    dist.all_reduce(total)
    return total.item() / 3


def against_dense(folder, layout, steps):
    start(**layout)
    dense, exact = Run().train(6), Run(EXACT).train(6)
    assert exact.norm == pytest.approx(float(dense.norm), rel=1e-5) and exact.norm > 1  # it clips
    figures = {"difference": exact.distance(dense)}

    dense, sparse = Run(hidden_size=128), Run(SPARSE, hidden_size=128).train(5)
    figures["bytes"] = bytes_between_replicas(sparse) / bytes_between_replicas(dense)

    sparse = Run(SPARSE).train(1)
    first = largest(sparse.loss)
    sparse.train(steps - 4).save(folder / "saved").train(3)
    assert sparse.copies_are_equal() and largest(sparse.loss) < first
    assert Run(SPARSE, seed=1).load(folder / "saved").train(3).distance(sparse) == 0
    return figures


@pytest.mark.gloo_only("counts the bytes of sockets")
@pytest.mark.parametrize(
    ("count", "layout", "steps"),
    [
        (2, {}, 12),
        pytest.param(2, {}, 200, marks=slow),
        pytest.param(4, {"tp": 2}, 200, marks=slow),
        pytest.param(4, {"pp": 2}, 200, marks=slow),
    ],
    ids=["quick", "replicas", "tp", "pp"],
)
def test_accuracy_bytes_copies_and_resume(ranks, tmp_path, count, layout, steps):
    figures = ranks(count, against_dense, tmp_path, layout, steps)[0]
    print(figures)
    assert figures["difference"] < 1e-5 and 0.01 < figures["bytes"] <= 0.03


@pytest.mark.core
@pytest.mark.gpu_only
@on_ranks(2)
def test_the_overlap_matches_adam_and_changes_no_bit():
    start()
    model = {"num_layers": 1}
    dense, exact = Run(ddp=OVERLAP, **model).train(3), Run(EXACT, ddp=OVERLAP, **model).train(3)
    assert exact.distance(dense) < 1e-5
    options = {**SPARSE, "ramp_steps": 2, "buckets": 2}
    plain, overlapped = Run(options, **model).train(4), Run(options, ddp=OVERLAP, **model).train(3)
    overlapped.backward()
    assert overlapped.optimizer.optimizer._replica.in_step
    assert overlapped.step().distance(plain) == 0 and overlapped.copies_are_equal()


def feature(folder, layout, options):
    start(**layout)
    dense, exact = Run(**options).train(5), Run(EXACT, **options).train(5)
    assert exact.distance(dense) < 1e-5
    assert exact.norm == pytest.approx(float(dense.norm), rel=1e-5)
    sparse = Run(SPARSE, **options).train(7).save(folder / "saved").train(2)
    assert sparse.copies_are_equal()
    assert Run(SPARSE, seed=1, **options).load(folder / "saved").train(2).distance(sparse) == 0
    if options.get("calculate_per_token_loss"):
        return

    for aligned in (False, True) if "pp" in layout else (False,):
        overlapped = Run(SPARSE, ddp=OVERLAP, aligned=aligned, **options).train(8)
        overlapped.backward()
        assert overlapped.optimizer.optimizer._replica.in_step  # gradients are on their way
        overlapped.optimizer.step()
        assert overlapped.distance(sparse) == 0


FEATURES = {
    "replicas": (2, {}, {}),
    "per-token loss": (4, {"pp": 2}, {"calculate_per_token_loss": True}),
    "sequence parallelism": (4, {"tp": 2}, {"sequence_parallel": True, "qk_layernorm": True}),
    "three stages within a replica": (6, {"pp": 3, "order": "tp-cp-ep-pp-dp"}, {}),
    "interleaved stages": (4, {"pp": 2, "chunks": 2}, {}),
    "experts": (4, {"ep": 2}, EXPERTS),
    "a stage without experts": (4, {"ep": 2, "pp": 2}, {**EXPERTS, "moe_layer_freq": [0, 1]}),
    "split experts": (4, {"ep": 2, "tp": 2}, {**EXPERTS, **EVEN, "sequence_parallel": True}),
}


@slow
@long
@pytest.mark.parametrize("name", FEATURES)
def test_feature_matches_dense_resumes_and_overlaps(ranks, tmp_path, name):
    count, layout, options = FEATURES[name]
    ranks(count, feature, tmp_path, layout, options)


def briefly(folder, layout, options):
    start(**layout)
    overlap = {"ddp": OVERLAP, "aligned": "pp" in layout}
    overlap = {} if options.get("calculate_per_token_loss") else overlap
    dense, exact = Run(**options).train(2), Run(EXACT, **overlap, **options).train(2)
    assert exact.distance(dense) < 1e-5
    assert exact.norm == pytest.approx(float(dense.norm), rel=1e-5)
    sparse = {**SPARSE, "ramp_steps": 1}
    run = Run(sparse, **overlap, **options).train(2).save(folder / "saved").train(1)
    assert run.copies_are_equal()
    assert Run(sparse, seed=1, **options).load(folder / "saved").train(1).distance(run) == 0


@slow
@pytest.mark.gpu_only
@pytest.mark.parametrize(
    "name", ["per-token loss", "sequence parallelism", "interleaved stages", "experts"]
)
def test_a_split_model_matches_dense_and_resumes_without_the_overlap(ranks, tmp_path, name):
    count, layout, options = FEATURES[name]
    ranks(count, briefly, tmp_path, layout, options)


@slow
@on_ranks(2)
def test_bfloat16_reads_float32_gradients(tmp_path):
    start()
    run = Run(EXACT, bf16=True, adam={"clip_grad": 0.0})
    run.backward()
    means = [p.main_grad / 2 for p in run.parameters()]
    for mean in means:
        dist.all_reduce(mean)
    run.optimizer.step()
    state = run.optimizer.optimizer.adamw_state_dict()["state"]
    moments = dict(zip(run.optimizer.get_parameters(), state.values()))
    for p, mean in zip(run.parameters(), means):  # bfloat16 would keep only 8 bits
        torch.testing.assert_close(moments[p]["exp_avg"], 0.1 * mean.cpu(), rtol=1e-5, atol=1e-8)

    dense, exact = Run(bf16=True).train(8), Run(EXACT, bf16=True).train(8)
    assert exact.loss == pytest.approx(dense.loss, abs=0.01)
    options = {**SPARSE, "residual_dtype": "bfloat16", "optimizer_class": scape.SparseAdamS}
    sparse = Run(options, bf16=True).train(7).save(tmp_path / "saved").train(2)
    assert Run(options, bf16=True, seed=1).load(tmp_path / "saved").train(2).distance(sparse) == 0


@slow
@long
@on_ranks(4)
def test_a_nan_in_one_expert_skips_the_step_everywhere():
    start(ep=2)
    run, twin = (Run(SPARSE, **EXPERTS).train(5) for _ in range(2))
    run.backward()
    if dist.get_rank() == 3:
        run.optimizer.experts.param_groups[0]["params"][0].main_grad[0, 0] = torch.nan
    assert run.optimizer.step() == (False, None, None)
    assert run.distance(twin) == 0
    assert run.train(2).taken and run.copies_are_equal()


@pytest.mark.gloo_only("the settings do not depend on the device")
@on_ranks(2)
def test_unsupported_settings_are_refused():
    start()
    for options, message in [
        ({"adam": {"use_distributed_optimizer": True}}, "use_distributed_optimizer is True and"),
        ({"adam": {"optimizer": "sgd", "log_num_zeros_in_grad": True}}, "'sgd' and .*; .*zeros"),
        ({"adam": {"fp16": True}}, "use bf16"),
        ({"ddp": OVERLAP, "calculate_per_token_loss": True}, "before the tokens are counted"),
        ({"scape": {"desnity": 0.1}}, "'desnity' is not one of the options"),
        ({"scape": {**SPARSE, "ranks_per_node": 3}}, "do not divide into nodes of 3"),
        ({"scape": {"damping": 0}}, "ramp_steps"),
    ]:
        with pytest.raises(ValueError, match=message):
            Run(**{"scape": SPARSE, **options})


@slow
@pytest.mark.gloo_only("tests/pytorch has flush() on GPUs")
@on_ranks(4)
def test_flush_includes_the_experts_and_ignores_main_grad():
    start(ep=2)
    run, twin = (Run(SPARSE, **EXPERTS).train(5) for _ in range(2))
    for p in twin.parameters():
        p.main_grad.fill_(1)
    for each in (run, twin):
        each.optimizer.optimizer.flush()
    assert run.optimizer.experts.report()["density"] == 1 and run.distance(twin) == 0
    assert run.train(2).taken and run.copies_are_equal()
