# SPDX-License-Identifier: Apache-2.0
"""The benchmark's gradients and methods against independent references."""

import pytest
import torch
from transformers import AutoConfig

from bench.convergence.corpus import Corpus
from bench.convergence.files import ROOT
from bench.convergence.language import VOCABULARY
from bench.convergence.llama import Llama
from bench.convergence.native import Library
from bench.convergence.settings import parse_runs
from bench.convergence.snapshots import Snapshots
from bench.convergence.training import fit, make_method, make_workload
from bench.convergence.workload import Workload, distribute, tensors_of

torch.set_num_threads(1)


@pytest.fixture(scope="module")
def library():
    library = Library(ROOT / "include", ROOT / "build/convergence")
    library.build({"llama", "ranks"}, jobs=1)
    return library


def set_up(library, settings):
    (run,) = parse_runs(f"workload=regression steps=12 {settings}")
    workload = make_workload(run, Corpus(), library)
    return run, workload, make_method(run, workload, library)


def trained(library, settings):
    """The change of the weights, and the traffic."""
    run, workload, method = set_up(library, settings)
    result = fit(run, workload, method, print)
    return method.weights[0] - workload.initial, result.traffic


def assert_near(actual, expected):
    assert (actual - expected).norm() < 2e-4 * expected.norm()


@pytest.mark.parametrize(
    ("ranks", "copies", "size"), [(1, 1, 1), (4, 1, 1), (8, 1, 1), (4, 4, 1), (8, 1, 2), (2, 1, 3)]
)
def test_each_ranks_llama_gradient_is_hugging_faces(library, ranks, copies, size):
    torch.manual_seed(1)
    llama = Llama({}, library.binary("llama"), size)
    weights = llama.initial + 0.05 * torch.randn(copies, len(llama.initial))
    batches = torch.randint(VOCABULARY, (ranks, 8 // ranks, 33))
    ours, theirs = torch.full((2, ranks, len(llama.initial)), torch.nan)
    loss = llama.backward(weights, batches, ours)
    assert loss == pytest.approx(Workload.backward(llama, weights, batches, theirs), rel=1e-5)
    for pair in zip(tensors_of(ours, llama.shapes), tensors_of(theirs, llama.shapes)):
        assert_near(*pair)


def test_skew_gives_each_rank_one_source_of_the_same_batch():
    batches = distribute(torch.arange(16), 8, skew=True)
    assert (batches % 4).tolist() == [[rank // 2] * 2 for rank in range(8)]
    assert sorted(batches.flatten().tolist()) == list(range(16))


@pytest.mark.parametrize(
    "settings",
    [
        "method=dense",
        "density=1 wire=float32 skew=1",
        "density=1 wire=float32 buckets=3 micro_batches=4",
        "density=1 wire=float32 shares=0:5:2:1",
        "density=1 wire=float32 buckets=3 micro_batches=2 shares=0:5:2:1",
    ],
)
def test_uncompressed_training_is_torchs_adamw(library, settings):
    settings += " beta1=0.8 beta2=0.99"
    run, workload, _ = set_up(library, settings)
    optimizer = torch.optim.AdamW(workload.parameters, betas=(0.8, 0.99), weight_decay=0.1)
    generator = torch.Generator().manual_seed(run.seed)
    for step in range(run.steps):
        optimizer.zero_grad()
        workload.loss(workload.sample(run.batch, generator)).backward()
        torch.nn.utils.clip_grad_norm_(workload.parameters, 1.0)
        optimizer.param_groups[0]["lr"] = run.lr_at(step)
        optimizer.step()
    change, traffic = trained(library, settings)
    assert_near(change, torch.nn.utils.parameters_to_vector(workload.parameters) - workload.initial)
    assert traffic == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize(
    ("rule", "limit"),
    [
        ("adams", "density=1 wire=float32"),
        ("adamw", "method=accumulate interval=1"),
        ("adamw", "method=powersgd matrix_rank=128"),
        ("adamw", "method=diloco ranks=1 interval=5 outer_lr=1 outer_momentum=0"),
    ],
)
def test_a_methods_limit_is_dense_training(library, rule, limit):
    dense, _ = trained(library, f"rule={rule} method=dense")
    assert_near(trained(library, f"rule={rule} {limit}")[0], dense)


def test_the_limit_of_sparse_muon_is_dense_muon(library):
    dense, _ = trained(library, "method=muon clip=0")
    assert_near(trained(library, "muon=1 ranks=1 density=1 wire=float32 clip=0")[0], dense)


@pytest.mark.parametrize("settings", ["method=dense", "method=dense rule=adams", "", "buckets=2"])
def test_an_interrupted_run_goes_on_with_the_same_bits(library, tmp_path, settings):
    def interrupt(status):
        if status.startswith("7/"):
            raise InterruptedError

    with pytest.raises(InterruptedError):
        fit(*set_up(library, settings), interrupt, Snapshots(tmp_path, period=0))
    assert [path.name for path in tmp_path.iterdir()] == ["7"]
    run, workload, method = set_up(library, settings)
    steps = []
    result = fit(run, workload, method, steps.append, Snapshots(tmp_path))
    change, traffic = trained(library, settings)
    assert len(steps) == 5 and result.traffic == traffic
    assert torch.equal(method.weights[0] - workload.initial, change)


def test_accumulation_averages_each_interval_and_the_remainder(library):
    _, _, method = set_up(library, "method=accumulate interval=5 clip=0")
    updates = {}
    for step in range(12):
        method.gradients.fill_(step)
        if method.step(step):
            updates[step] = method.gradients[0, 0].item()
    assert updates == {4: 2, 9: 7, 11: 10.5}


def test_powersgd_sends_in_a_later_step_what_exceeds_its_rank(library):
    _, workload, method = set_up(library, "method=powersgd matrix_rank=2 dense_start=0 clip=0")
    matrix = tensors_of(method.gradients[0], workload.shapes)[0]
    gradient = torch.randn(128, 4) @ torch.randn(4, 32)
    matrix.copy_(gradient)
    factors, biases = 2 * (160 + 256 + 136), 128 + 128 + 8
    assert method.step(0) == pytest.approx((factors + biases) / len(workload.initial))
    first = matrix.clone()
    assert torch.linalg.matrix_rank(first) == 2
    matrix.zero_()
    method.step(1)
    assert_near(first + matrix, gradient)


def test_diloco_takes_a_nesterov_step_along_the_mean_change(library):
    _, workload, method = set_up(library, "method=diloco interval=2 lr=0")
    method.weights += torch.arange(4.0)[:, None]
    assert [method.step(0), method.step(1)] == [0, 1]
    assert_near(method.weights, workload.initial.repeat(4, 1) + 0.7 * (1 + 0.9) * 1.5)


@pytest.mark.parametrize("overlap", [1, 3])
def test_overlapped_diloco_keeps_a_ranks_progress_since_it_sent(library, overlap):
    averaging = "method=diloco interval=3 lr=0 outer_lr=1 outer_momentum=0"
    _, workload, method = set_up(library, f"{averaging} overlap={overlap}")
    progress = torch.arange(4.0)[:, None]
    for step in range(3 + overlap):
        assert torch.equal(method.shared, workload.initial)
        method.weights += progress
        method.step(step)
    assert_near(method.weights, workload.initial + 3 * 1.5 + overlap * progress)


@pytest.mark.parametrize("settings", ["", "flush=1", "buckets=2"])
def test_a_delayed_run_delivers_its_last_step_and_counts_each_once(library, settings):
    change, traffic = trained(library, settings)
    assert torch.equal(trained(library, f"{settings} delay=1 delay_start=11")[0], change)
    delayed, delayed_traffic = trained(library, f"{settings} delay=1 delay_start=1")
    assert not torch.equal(delayed, change)
    assert delayed_traffic == pytest.approx(traffic, rel=0.02)


def test_a_killed_rank_changes_only_its_own_shard_in_the_repeated_step(library):
    exact = "density=1 wire=float32 clip=0"  # the norm would couple the shards
    differs = trained(library, f"{exact} kill_every=11")[0] != trained(library, exact)[0]
    assert differs.float().mean() == pytest.approx(1 / 4, abs=0.02)
    assert not differs[len(differs) // 3 :].any()


@pytest.mark.parametrize("settings", ["", "delay=1 delay_start=1", "buckets=2", "rule=adams"])
def test_a_run_that_replaces_every_rank_learns(library, settings):
    run, workload, method = set_up(library, f"steps=40 ranks=2 kill_every=10 {settings}")
    result = fit(run, workload, method, print)
    assert (method.replicas == method.weights).all()
    assert result.loss < workload.validation_loss(workload.initial) / 2


def test_micro_batches_are_rounded_into_a_bfloat16_residual_one_by_one(library):
    def change(settings):
        exact = "density=1 wire=float32 clip=0 weight_decay=0 beta1=0.5"
        _, workload, method = set_up(library, f"{exact} buckets=2 micro_batches=4 {settings}")
        method.gradients.view(4, 4, -1).copy_(torch.tensor([1, 1e-4, -1, 0])[:, None])
        method.step(0)
        return (workload.initial - method.weights[0]).mean() / method.run.lr_at(0)

    # Adam's first step has the size of the learning rate, unless the gradient is lost.
    assert change("residual=float32") == pytest.approx(1, abs=0.01)
    assert change("residual=bfloat16") == pytest.approx(0, abs=0.2)


@pytest.mark.parametrize("settings", ["", "buckets=4 residual=bfloat16 micro_batches=2"])
def test_sparse_ranks_stay_identical_and_send_less(library, settings):
    run, workload, method = set_up(library, f"ranks=16 skew=1 {settings}")
    result = fit(run, workload, method, print)
    assert (method.replicas == method.weights).all()
    assert 0.1 / 8 < result.traffic < 0.1
    assert result.loss < workload.validation_loss(workload.initial) / 2


@pytest.mark.parametrize(("settings", "cause"), [("density=0", "density"), ("lag=9999999", "lag")])
def test_the_librarys_errors_reach_python(library, settings, cause):
    with pytest.raises(RuntimeError, match=cause):
        trained(library, settings)


def test_a_pretrained_model_loads_by_name_and_learns(library, tmp_path):
    (run,) = parse_runs("workload=finetune steps=2 batch=4 ranks=2 lr=2e-5")
    try:
        AutoConfig.from_pretrained(run.model)
    except OSError as error:
        pytest.skip(f"{run.model} cannot be downloaded: {error}")
    for source in "abcd":
        (tmp_path / source).mkdir()
        (tmp_path / source / "text").write_text("The quick fox jumps over the lazy dog. " * 300)
    workload = make_workload(run, Corpus(tmp_path), library)
    workload.validation_batches = 1
    before = workload.validation_loss(workload.initial)
    after = fit(run, workload, make_method(run, workload, library), print).loss
    assert after < before < 6  # random weights give 10.8
