# SPDX-License-Identifier: Apache-2.0
"""The workloads beside the Llama, their shapes, and bfloat16 weights."""

from functools import cache

import pytest
import torch
import transformers
from torch import nn

from bench.convergence import training
from bench.convergence.corpus import Corpus
from bench.convergence.fashion_mnist import CLASSES, PIXELS, labelled_images
from bench.convergence.files import ROOT
from bench.convergence.frequent_tokens import Text, cached_text, keep_frequent
from bench.convergence.language import CONTEXT
from bench.convergence.native import Library
from bench.convergence.settings import BEST_RATES, PYTHIA, parse_runs
from bench.convergence.shapes import shapes_of
from bench.convergence.suites import RECOMMENDED
from bench.convergence.training import fit, make_method, make_workload

torch.set_num_threads(1)
LIBRARY = Library(ROOT / "include", ROOT / "build/convergence")


@cache
def needs_pythia():
    try:
        transformers.AutoConfig.from_pretrained(PYTHIA)
    except OSError as error:
        pytest.skip(f"{PYTHIA} cannot be downloaded: {error}")


@pytest.fixture(autouse=True)
def easy_data(monkeypatch):
    """Stands in for the Debian packages, with data that a few steps learn from."""
    generator = torch.Generator().manual_seed(0)
    images = torch.rand(64, PIXELS + 1, generator=generator)  # every class rounds down to 0
    text = Text(torch.arange(1000, 1064), torch.randint(4, (64, CONTEXT), generator=generator))
    monkeypatch.setattr(training, "labelled_images", lambda: images)
    monkeypatch.setattr(training, "cached_text", lambda *_: text)
    for module in ("vision", "small_language"):
        monkeypatch.setattr(f"bench.convergence.{module}.HELD_OUT", 8)


def set_up(name, settings):
    if name == "lora":
        pytest.importorskip("peft")
    if name == "experts":
        pytest.importorskip("transformers", minversion="5")
    if name in ("short_finetune", "lora"):
        needs_pythia()
    size = {"recommender": "steps=40", "resnet": "steps=20 batch=4"}.get(name, "steps=4 batch=4")
    (run,) = parse_runs(f"workload={name} {size} {settings}")
    LIBRARY.build({run.target} - {""}, jobs=1)
    workload = make_workload(run, Corpus(), LIBRARY)
    return run, workload, make_method(run, workload, LIBRARY)


@pytest.mark.parametrize("name", BEST_RATES)
def test_a_workload_learns_with_the_recommended_settings(name):
    run, workload, method = set_up(name, f"{RECOMMENDED} lr={BEST_RATES[name] / 4}")
    before = workload.validation_loss(workload.initial)
    assert fit(run, workload, method, print).loss < before
    assert (method.replicas == method.weights).all()


def test_the_linear_regression_converges_with_the_recommended_settings():
    run, workload, method = set_up("linear_regression", f"{RECOMMENDED} steps=400 batch=64")
    assert fit(run, workload, method, print).loss < 1e-4


@pytest.mark.parametrize("name", ["resnet", "experts", "flow"])
def test_dense_and_sparse_ranks_see_the_same_batches(name):
    def last_gradient(settings):
        run, workload, method = set_up(name, f"lr=0 clip=0 batch=8 {settings}")
        fit(run, workload, method, print)
        return method.gradients.mean(0)

    sparse = last_gradient("")
    tolerance = 1e-5 * sparse.norm()
    assert (last_gradient("method=dense") - sparse).norm() < tolerance
    undivided = last_gradient("method=dense ranks=1")
    assert ((undivided - sparse).norm() < tolerance) == (name == "flow")


def test_validation_does_not_update_batchnorms_statistics():
    _, workload, _ = set_up("resnet", "method=dense")
    workload.validation_loss(workload.initial)
    assert workload.module.training and workload.module[1].num_batches_tracked == 0


def test_dense_lora_in_bfloat16_has_master_weights_of_the_adapters_only():
    run, workload, method = set_up("lora", "method=dense weights=bfloat16")
    frozen = {each: each.clone() for each in workload.module.parameters() if not each.requires_grad}
    assert fit(run, workload, method, print).parameters == 98_304
    assert frozen and all(torch.equal(*pair) for pair in frozen.items())
    assert all((each == each.bfloat16()).all() for each in workload.module.parameters())
    assert (method.weights != method.weights.bfloat16()).any()


@pytest.mark.slow  # it compiles the optimizer a second time
def test_uncompressed_bfloat16_training_is_dense_training_with_master_weights():
    changes = []
    for settings in ("method=dense", "density=1 wire=float32"):
        # Most updates are too small to change a bfloat16 weight by themselves.
        run, workload, method = set_up(
            "regression", f"weights=bfloat16 steps=60 lr=1e-4 {settings}"
        )
        fit(run, workload, method, print)
        changes.append(training.model_weights(run, method) - workload.initial)
    assert method.weights.dtype == torch.bfloat16
    assert (changes[1] - changes[0]).norm() < 0.02 * changes[0].norm()


def test_shapes_follow_the_kind_of_layer():
    def first(*layers):
        model = nn.ModuleList(layers)
        shape = shapes_of(model, list(model.parameters()))[0]
        return shape.rows, shape.columns, shape.transposed

    assert first(nn.Linear(4, 7)) == first(nn.Embedding(7, 4)) == (0, 4, False)
    assert first(nn.LayerNorm(4)) == (0, 0, False)
    assert first(nn.Conv1d(2, 5, 3)) == (0, 6, False)
    assert first(nn.Conv2d(2, 5, 3)) == (0, 18, False)
    assert first(transformers.Conv1D(6, 4)) == (0, 6, True)
    assert first(nn.ParameterList([torch.zeros(8, 5, 3)])) == (5, 3, False)


def test_rare_tokens_are_dropped_and_the_others_renumbered():
    text = keep_frequent([9, 5, 9, 5, 9, 5, 9, 7] * 9, size=2)
    assert text.vocabulary.tolist() == [5, 9]
    assert text.sequences.tolist() == [([1, 0, 1, 0, 1, 0, 1] * 8)[:CONTEXT]]


def test_the_text_can_come_from_another_corpus(tmp_path):
    needs_pythia()
    for source in "abcd":
        (tmp_path / source).mkdir()
        (tmp_path / source / "text").write_text("one two three " * 800)
    assert cached_text(Corpus(tmp_path), 3, tmp_path).sequences.shape == (150, CONTEXT)


def test_fashion_mnist_has_balanced_classes():
    try:
        images = labelled_images()
    except ValueError as error:
        pytest.skip(str(error))
    assert images[:, PIXELS].long().bincount().tolist() == [6000] * CLASSES
    assert images[:, :PIXELS].abs().max() == 1
