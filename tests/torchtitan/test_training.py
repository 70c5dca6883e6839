# SPDX-License-Identifier: Apache-2.0
"""scape against torchtitan's own HSDP and AdamW, on two replicas."""

from dataclasses import replace
from unittest import mock

import pytest
import scape
import torch
import torch.distributed as dist
from titan_runs import EXACT, SPARSE, Layout, checkpointer, distance, small_config, train
from torchtitan.components.optim import EMA

slow = pytest.mark.slow


def expect_dense_run(run, dense):
    assert distance(run, dense) < 1e-5
    assert run.losses == pytest.approx(dense.losses, rel=1e-5)
    assert run.norms == pytest.approx(dense.norms, rel=1e-4)
    assert run.metrics == pytest.approx(dense.metrics, rel=1e-5)


def compare(folder, layout, steps):
    config = small_config(folder, layout, dist.get_world_size(), accumulation=2)
    dense, exact = train(config), train(config, EXACT)
    assert max(dense.norms) > config.optim.max_norm
    expect_dense_run(exact, dense)
    assert exact.optimizer.overlap_backward == (layout.pp == 1)

    config, saved = small_config(folder, layout, dist.get_world_size(), steps), steps - 3
    options = {**SPARSE, "ramp_steps": steps // 4}
    sparse = train(config, options, checkpointer=checkpointer("run", saved))
    assert sparse.parted == []
    resumed = train(config, options, checkpointer=checkpointer("run", saved, load_step=saved))
    assert distance(resumed, sparse) == 0
    assert resumed.losses == sparse.losses[saved:]
    # With accumulation, torchtitan all-reduces some gradients more than once.
    return distance(exact, dense), train(config, until=2).bytes, sparse.bytes, sparse.losses


@pytest.mark.gloo_only("counts the bytes of sockets")
@pytest.mark.parametrize(
    ("layout", "steps"),
    [
        pytest.param(Layout(), 12, id="quick"),
        pytest.param(Layout(), 200, id="replicas", marks=slow),
        pytest.param(Layout(tp=2), 200, id="tp", marks=slow),
        pytest.param(Layout(pp=2), 200, id="pp", marks=slow),
        pytest.param(Layout(shard=2), 200, id="fsdp", marks=slow),
        pytest.param(Layout(pp=2, schedule="Interleaved1F1B"), 12, id="interleaved", marks=slow),
        pytest.param(Layout(cp=2), 12, id="cp", marks=slow),
        pytest.param(Layout(shard=2, ep=2, model="moe"), 12, id="ep", marks=slow),
        pytest.param(Layout(model="tied"), 12, id="tied", marks=slow),
    ],
)
def test_dense_run_bytes_copies_and_resume(launch, record_property, request, layout, steps):
    distances, dense, sparse, losses = zip(*launch(2 * layout.ranks, compare, layout, steps))
    record_property(
        f"torchtitan, {request.node.callspec.id}",
        f"{max(distances):.1e} from the dense run; {sum(sparse)} of its {sum(dense)} bytes between "
        f"replicas ({sum(sparse) / sum(dense):.2%})",
    )
    assert 0 < sum(sparse) <= 0.03 * sum(dense)
    assert losses[-1][-1] < losses[-1][0] - 1


def overlapped_steps(folder):
    config, options = small_config(folder, steps=3), {**SPARSE, "buckets": 2}
    exact = train(config, EXACT)
    expect_dense_run(exact, train(config))
    sparse = train(config, options)
    assert exact.optimizer.overlap_backward and sparse.parted == []
    assert sparse.optimizer.report()["density"] < 0.2


@pytest.mark.core
@pytest.mark.gpu_only
def test_the_overlap_matches_adamw(launch):
    launch(2, overlapped_steps)


def split_and_resumed(folder, layout):
    config = small_config(folder, layout, dist.get_world_size(), steps=3, accumulation=2)
    expect_dense_run(train(config, EXACT), train(config))
    options = {**SPARSE, "ramp_steps": 1}
    sparse = train(config, options, checkpointer=checkpointer("run", 2))
    resumed = train(config, options, checkpointer=checkpointer("run", 2, load_step=2))
    assert distance(resumed, sparse) == 0 and sparse.parted == []


@slow
@pytest.mark.gpu_only
@pytest.mark.parametrize(
    "layout",
    [
        Layout(shard=2),
        Layout(tp=2),
        Layout(pp=2),
        pytest.param(
            Layout(shard=2, ep=2, model="moe"), marks=pytest.mark.not_emulated("takes minutes")
        ),
    ],
    ids=["fsdp", "tp", "pp", "ep"],
)
def test_a_split_model_matches_adamw_and_resumes(launch, layout):
    launch(2 * layout.ranks, split_and_resumed, layout)


def graphed(folder):
    config = small_config(folder, steps=5)
    config.dataloader.max_num_documents = 2
    graphs = replace(config.training, disable_accelerator_graphs=False)
    with mock.patch("scape.integrations.torchtitan.engine.logger") as logger:
        run = train(config, EXACT, training=graphs)
    assert "does not work with CUDA graphs" in logger.warning.call_args.args[0]
    assert run.graphed and not run.optimizer.overlap_backward
    expect_dense_run(run, train(config))


@slow
@pytest.mark.gpu_only
def test_cuda_graphs_of_the_passes(launch):
    launch(2, graphed)


def vary(folder):
    config = small_config(folder, accumulation=2)
    config.optim.ema = EMA.Config(decays=[0.5])
    dense = train(config)
    expect_dense_run(train(config, {**EXACT, "overlap_backward": False}), dense)
    deferred = replace(config.parallelism, fsdp_defer_gradient_reduction=True)
    expect_dense_run(train(config, EXACT, parallelism=deferred), dense)
    unchunked = train(config, EXACT, loss=config.loss.loss_fn)
    expect_dense_run(unchunked, dense)
    torch.testing.assert_close(
        unchunked.ema.state_dict(), dense.ema.state_dict(), rtol=0, atol=1e-5
    )
    adams = train(config, {"optimizer_class": scape.SparseAdamS, "lag": 0})
    assert isinstance(adams.optimizer, scape.SparseAdamS) and not adams.optimizer.overlap_backward


@slow
@pytest.mark.gloo_only("the paths do not depend on the device")
def test_other_paths_through_the_step(launch):
    launch(2, vary)


def in_bfloat16(folder, dtype):
    config = small_config(folder)
    config.precision = replace(config.precision, param_dtype="bfloat16", dtype=dtype)
    dense, exact = train(config), train(config, EXACT)
    assert exact.losses == pytest.approx(dense.losses, rel=1e-2)
    sparse = train(config, SPARSE, checkpointer=checkpointer("run", 3))
    resumed = train(config, SPARSE, checkpointer=checkpointer("run", 3, load_step=3))
    assert distance(resumed, sparse) == 0 and sparse.parted == []


@slow
@pytest.mark.not_emulated("torchtitan's bfloat16 gradients need torch.mm with out_dtype")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_mixed_precision(launch, dtype):
    launch(2, in_bfloat16, dtype)


def watch_sending(folder):
    """Returns, per pass, whether scape had all later gradients when the embedding's came."""
    complete = []

    def prepare(trainer):
        feed = trainer.engine.optim.optimizers.sparse._replica.queue

        def observed(k, last, add=feed.add):
            if k == 0:
                complete.append(all(feed.closed[1:]))
            add(k, last)

        feed.add = observed

    train(small_config(folder, steps=4, accumulation=2), SPARSE, prepare=prepare)
    return complete


@slow
def test_buckets_leave_during_the_backward_pass(launch):
    """The first step counts each parameter's gradients."""
    assert launch(2, watch_sending) == [[False, True, True, True]] * 2


def overflow(folder):
    def prepare(trainer):
        def spoil(_, batch):
            if trainer.engine.num_completed_steps == 1 and dist.get_rank() == 1:
                for gradient in batch.values():
                    gradient.fill_(torch.inf)

        trainer.engine.optim.optimizers.sparse._training.observers.append(spoil)

    with pytest.raises(RuntimeError, match="not finite"):
        train(small_config(folder), SPARSE, prepare=prepare, checkpointer=checkpointer("run", 1))
    return [path.name for path in (folder / "run").iterdir()]


@slow
@pytest.mark.gloo_only("on a GPU it is a device-side assert, which ends the rank")
def test_a_gradient_that_is_not_finite_ends_the_run_on_all_ranks(launch):
    assert launch(2, overflow) == [["step-1"]] * 2
