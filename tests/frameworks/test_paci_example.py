# SPDX-License-Identifier: Apache-2.0
"""Runs examples/pytorch/paci/train_llama.py."""

from __future__ import annotations

import contextlib
import io
import re
import sys
from pathlib import Path

import machine
import pytest
import torch
import torch.distributed.checkpoint as dcp
from recipes import recommending
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "examples" / "pytorch" / "paci"))

import train_llama  # noqa: E402

SHORT = ["--steps=16", "--window=2", "--context=16", "--log-every=4"]


@pytest.fixture(autouse=True)
def small_under_the_emulator(device_type, monkeypatch):
    if device_type == "cuda" and machine.emulated():
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2}
        monkeypatch.setattr(train_llama, "LlamaConfig", lambda **c: LlamaConfig(**{**c, **sizes}))
        monkeypatch.setitem(globals(), "SHORT", [*SHORT, "--lr=2e-2"])


def train(folder, *flags):
    args = train_llama.parse([*SHORT, *(flag.format(folder) for flag in flags)])
    with contextlib.redirect_stdout(io.StringIO()) as log, recommending(ramp_steps=12):
        training = train_llama.train(args, machine.device())
    if args.optimizer == "adamw":
        report = training.optimizer.report()
        assert report["density"] < 0.2 and report["skipped_steps"] == 0
    return training.module.state_dict(), losses_in(log.getvalue()), options_of(training.optimizer)


def options_of(optimizer):
    return {key: value for key, value in optimizer.param_groups[0].items() if key != "params"}


def losses_in(log):
    return [float(loss) for loss in re.findall(r"loss (\S+)", log)]


def same(a, b):
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def expect_learning_and_resuming(launch, *flags):
    flags = [*flags, "--save-every=10"]
    whole = launch(train, *flags, "--out={}/whole", count=4)
    resumed = launch(train, *flags, "--out={}/resumed", "--resume={}/whole/step-10", count=4)
    losses = whole[1][1]
    assert losses[-1] < losses[0] - 0.5
    assert resumed[1][1] == losses[-2:]
    for rank, (weights, *_) in enumerate(whole):
        assert same(weights, whole[rank % 2][0])
        assert same(weights, resumed[rank][0])
    return {**whole[0][0], **whole[1][0]}


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize(
    "flags",
    [
        "--damping=8 --lr=2e-2",
        pytest.param("--optimizer=2nd-bilateral --window=1 --interval=4", marks=pytest.mark.nvidia),
        "--optimizer=1st-unilateral --budget=stage-aware",
        pytest.param("--optimizer=muon --lr=2e-2", marks=pytest.mark.slow),
        "--damping=0",
        pytest.param("", id="recipe"),
    ],
)
def test_two_stages_of_two_replicas_learn_and_resume_bitwise(launch, tmp_path, flags):
    weights = expect_learning_and_resuming(launch, *flags.split())
    llama = train_llama.make_llama(train_llama.parse([]))
    dcp.load({"model": llama}, checkpoint_id=tmp_path / "whole" / "step-16")
    assert same(llama.state_dict(), weights)


@pytest.mark.slow
def test_a_pretrained_model_with_tied_embeddings_dropout_autocast_and_recomputing(launch, tmp_path):
    words = ["the", "quick", "brown", "fox", "jumps", "over", "a", "lazy", "dog"]
    tokenizer = Tokenizer(models.WordLevel({w: i for i, w in enumerate(words)}, unk_token="a"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(tmp_path / "model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    extras = {"tie_word_embeddings": True, "attention_dropout": 0.1}
    config = LlamaConfig(vocab_size=len(words), num_hidden_layers=3, **sizes, **extras)
    LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    (tmp_path / "fox").write_text(" ".join(words * 20))
    flags = ["--model={}/model", "--text={}/fox", "--lr=1e-2", "--autocast", "--recompute"]
    expect_learning_and_resuming(launch, *flags, "--untie")


def train_as_release_0_5(folder, *flags):
    """It had no recipe and no pipeline group, and stored none of the optimizer's flags."""
    sparse_adamw = train_llama.sparse_adamw
    train_llama.sparse_adamw = lambda *args: sparse_adamw(*args[:-1], False)
    train_llama.Training.save = lambda self, path: dcp.save(
        {**self.state(), "step": self.step, "stages": 2}, checkpoint_id=path
    )
    return train(folder, "--damping=0", *flags)


@pytest.mark.gloo_only("it tests a format")
def test_a_checkpoint_of_release_0_5_resumes_and_so_do_its_successors(launch):
    whole = launch(train_as_release_0_5, "--save-every=6", "--out={}/a")
    launch(train, "--save-every=6", "--out={}/b", "--resume={}/a/step-6")
    resumed = launch(train, "--resume={}/b/step-12")
    assert all(same(a[0], b[0]) for a, b in zip(whole, resumed))


@pytest.mark.gloo_only("it tests flags")
def test_rotation_takes_its_flags_and_restarts_on_fewer_replicas(launch):
    flags = ["--optimizer=2nd-unilateral", "--budget=stage-aware", "--interval=8"]
    before = launch(train, *flags, "--out={}", count=4)
    after = launch(train, *flags, "--resume={}/step-16", "--steps=32")
    assert after[1][1][-1] < before[1][1][-1]
    assert [options["refresh_interval"] for *_, options in after] == [4, 0]
    launch(refused, "needs --optimizer 2nd-unilateral", "--resume={}/step-16")
    for ignored in ["--interval=3"], ["--optimizer=muon", "--damping=8"]:
        with pytest.raises(SystemExit):
            train_llama.parse(ignored)


def refused(folder, message, *flags):
    with pytest.raises(ValueError, match=message):
        train(folder, *flags)


@pytest.mark.slow
def test_a_restart_may_change_replicas_and_steps_but_not_stages(launch):
    before = launch(train, "--out={}", count=4)[1][1]
    after = launch(train, "--resume={}/step-16", "--steps=32", count=2)[1][1]
    assert len(after) == 4 and after[-1] < before[-1]
    launch(refused, "needs --stages 2", "--resume={}/step-16", "--stages=1")
    launch(refused, "raise --steps", "--resume={}/step-16")
    launch(refused, "no multiple of 3", "--stages=3")
    launch(refused, "too few for --context", "--context=100000000")
