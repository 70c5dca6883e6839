# SPDX-License-Identifier: Apache-2.0
"""Runs examples/pytorch/finetune.py on two ranks, with a tiny model in a local folder."""

from __future__ import annotations

import json
import runpy
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import peft  # noqa: F401  (once here, not in every rank)
import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

SCRIPT = Path(__file__).parents[2] / "examples" / "pytorch" / "finetune.py"
WORDS = ["the", "quick", "brown", "fox", "jumps", "over", "a", "lazy", "dog"]
OPTIONS = ["--model=model", "--steps=12", "--save-every=6", "--context=16", "--lr=1e-2"]

Launch = Callable[..., object]


@pytest.fixture
def short_warm_up() -> None:
    """Overrides conftest's fixture, and so keeps the recipe as it is."""


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes to a folder with `model` and `text`."""
    monkeypatch.chdir(tmp_path)
    vocabulary = {word: i for i, word in enumerate(["<end>", *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<end>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained("model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(vocabulary), num_hidden_layers=1, **sizes)
    LlamaForCausalLM(config).save_pretrained("model")
    Path("text/nested").mkdir(parents=True)
    Path("text/nested/fox.txt").write_text(" ".join(WORDS * 60))
    Path("text/binary").write_bytes(b"\xff\xfe")


def finetune(_: Path, *options: str) -> None:
    command = [str(SCRIPT), *OPTIONS, *options]
    with patch("sys.argv", command), patch("torch.distributed.destroy_process_group"):
        runpy.run_path(str(SCRIPT), run_name="__main__")


def expect_learned(checkpoint: str, *, uses_scape: bool) -> None:
    log = json.loads(Path(checkpoint, "trainer_state.json").read_text())["log_history"]
    losses = [row["loss"] for row in log if "loss" in row]
    assert losses[-1] < 0.95 * losses[0]
    state = torch.load(Path(checkpoint, "optimizer.pt"), "cpu", weights_only=True)["state"]
    assert ("exp_avg" not in state.get(0, {})) == uses_scape


@pytest.mark.parametrize(
    ("options", "weights"),
    [([], "model.safetensors"), (["--lora=4", "--dtype=bfloat16"], "adapter_model.safetensors")],
    ids=["all weights", "LoRA on bfloat16"],
)
def test_it_learns_and_resumes_exactly(launch: Launch, options: list[str], weights: str) -> None:
    launch(finetune, "text", "--out=whole", *options)
    expect_learned("whole/checkpoint-12", uses_scape=True)
    shutil.copytree("whole/checkpoint-6", "resumed/checkpoint-6")
    copied = Path("resumed/checkpoint-6", weights).stat().st_mtime_ns
    launch(finetune, "text", "--out=resumed", "--resume", *options)
    assert Path("resumed/checkpoint-6", weights).stat().st_mtime_ns == copied  # it did not restart
    whole, resumed = (load_file(Path(out, weights)) for out in ("whole", "resumed"))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


@pytest.mark.filterwarnings("error:scape. the script has imported")
def test_damped_gpt2_learns_and_resumes_exactly(launch: Launch) -> None:
    config = GPT2Config(vocab_size=len(WORDS) + 1, n_positions=16, n_embd=32, n_layer=1, n_head=2)
    GPT2LMHeadModel(config).save_pretrained("model")
    test_it_learns_and_resumes_exactly(launch, ["--damping=8", "--delay=1"], "model.safetensors")


def test_the_baseline_learns(launch: Launch) -> None:
    launch(finetune, "text", "--out=baseline", "--ddp")
    expect_learned("baseline/checkpoint-12", uses_scape=False)


def test_too_little_text_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="has 0 tokens of UTF-8 text"):
        finetune(tmp_path, "text/binary")
