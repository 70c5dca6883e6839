# SPDX-License-Identifier: Apache-2.0
"""Tests `scape.compare`. Its ranks import this module, so it imports no framework."""

import math
import os
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import machine
import numpy as np
import pytest
import scape
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

DENSE = {"density": 1, "wire": "float32"}
ROWS = torch.randn(40, 8, 16, generator=torch.Generator().manual_seed(0))


def network():
    return nn.Sequential(nn.Linear(16, 32), nn.Dropout(0.2), nn.Tanh(), nn.Linear(32, 16))


def error_of(model, x):
    return (model(x) - x.flip(1)).square().mean()


def compare(**changes):
    arguments = {"model": network, "batches": lambda: [*ROWS], "loss": error_of, "steps": 4}
    arguments["optimizer"] = lambda model: torch.optim.AdamW(model.parameters(), 1e-2)
    return scape.compare(**{**arguments, "seeds": 1, "progress": False, **changes})


def is_running(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def wait_until(condition):
    deadline = time.monotonic() + 200
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture(autouse=True)
def leaves_nothing(tmp_path, monkeypatch):
    children = Path(f"/proc/self/task/{os.getpid()}/children")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    before = children.read_text()
    yield
    assert children.read_text() == before and not [*tmp_path.glob("scape-compare-*")]


class Branches(nn.Module):
    """Has buffers that affect the loss, a layer that some batches skip, and a frozen one."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.rare, self.last = (nn.Linear(16, 16) for _ in range(3))
        self.norm = nn.BatchNorm1d(16)
        self.first.requires_grad_(False)

    def forward(self, x):
        hidden = self.norm(self.first(x))
        return self.last(self.rare(hidden) if x[0, 0] > 0 else hidden)


def grouped_adamw(model):
    others = [p for name, p in model.named_parameters() if not name.startswith("last")]
    groups = [{"params": others}, {"params": model.last.parameters(), "lr": 3e-2}]
    return torch.optim.AdamW(groups, 1e-2, (0.8, 0.9), 1e-3, weight_decay=0.5)


def halving(optimizer):
    return torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def with_ddp(_):
    """Returns each step's loss on this rank, and the final validation loss."""
    model, losses = Branches(), []
    optimizer = grouped_adamw(model)
    schedule = halving(optimizer)
    for step in range(16):
        if step in (0, 6):
            model.first.requires_grad_(step == 6)
            ddp = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        losses.append(error_of(ddp, ROWS[(3 * step + dist.get_rank()) % len(ROWS)]))
        losses[-1].backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return torch.stack(losses).detach(), np.mean(
        [error_of(model.eval(), x).item() for x in ROWS[:4]]
    )


@pytest.mark.gloo_only("the reference runs on CPUs")
def test_both_optimizers_match_ddp_when_everything_is_sent(launch):
    result = compare(
        model=Branches,
        optimizer=grouped_adamw,
        schedule=halving,
        max_grad_norm=0.3,
        before_step=lambda step, model, _: model.first.requires_grad_(step >= 6),
        validation=[*ROWS[:4]],
        options=DENSE,
        steps=16,
        evaluations=4,
        ranks=3,
    )
    losses, validation = zip(*launch(with_ddp, count=3))
    training = torch.stack(losses).view(3, 4, 4).mean((0, 2)).tolist()
    assert result.training.steps == [4, 8, 12, 16] and result.validation.steps[0] == 0
    for method in "adamw", "scape":
        assert getattr(result.training, method) == [pytest.approx(training, rel=1e-4)]
        assert getattr(result.validation, method)[0][-1] == pytest.approx(validation[0], rel=1e-4)


@pytest.mark.gloo_only("compare runs on CPUs by default")
def test_sparse_muon_is_compared_with_dense_muon():
    options = {**DENSE, "optimizer_class": scape.SparseMuon, "momentum": 0.5}
    muon, adamw = compare(options=options, ranks=1), compare(options=DENSE, ranks=1)
    assert "DDP + Muon" in muon.table()
    assert muon.training.scape == [pytest.approx(muon.training.adamw[0], rel=1e-4)]
    assert muon.training.adamw != [pytest.approx(adamw.training.adamw[0], rel=1e-4)]


def compare_with_random_data(_):
    """The caller has a process group of its own here, and on a GPU has used it."""
    device, own = machine.device(), random.Random(0)
    held_out = [{"x": x.to(device)} for x in ROWS[:2]]

    def batches():
        for x in DataLoader(ROWS.flatten(0, 1)[:40], batch_size=8, shuffle=True):
            yield {"x": x * (1 + own.random() + random.random() + np.random.rand())}

    def loss(model, batch):
        assert batch["x"].device == model[0].weight.device == device
        return error_of(model, batch.pop("x"))

    return compare(
        batches=batches, loss=loss, validation=held_out, options=DENSE, seeds=2, device=device
    )


def test_a_seeds_runs_share_weights_batches_and_dropout(launch):
    (result,) = launch(compare_with_random_data, count=1)
    for curves in result.training, result.validation:
        assert np.abs(curves.gaps()).max() < 1e-4
        assert np.abs(np.subtract(*curves.adamw)).min() > 1e-4


def listening_addresses():
    """Returns the addresses on which this process listens, in the kernel's hexadecimal form."""
    own = {path.resolve().name for path in Path("/proc/self/fd").iterdir()}
    lines = (line for table in Path("/proc/net").glob("tcp*") for line in table.open())
    rows = (row for row in map(str.split, lines) if row[3] == "0A" and f"socket:[{row[9]}]" in own)
    return {row[1].split(":")[0] for row in rows}


def test_the_recipe_runs_on_loopback_and_leaves_the_caller_alone(capfd, monkeypatch, tmp_path):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME")
    model = network()

    def note(step, _, optimizer):
        if step == 79 and isinstance(optimizer, scape.SparseAdamW):
            assert listening_addresses() == {"0100007F"}
            (tmp_path / "settings").write_text(repr(optimizer))

    def state():
        tensors = torch.get_rng_state(), model[0].weight
        return (
            [t.tolist() for t in tensors],
            random.getstate(),
            {**os.environ},
            threading.enumerate(),
        )

    before = state()
    result = compare(model=lambda: model, before_step=note, steps=80, progress=True)
    assert state() == before and not dist.is_initialized()
    assert "recipe='recommended'" in (tmp_path / "settings").read_text()
    assert result.validation is None and 1e-4 < abs(result.gap) < 0.3
    assert result.training.scape[0][-1] < 0.6 * result.training.scape[0][0]
    output = capfd.readouterr()
    assert "seed 1 of 1, AdamW: step 80 of 80, loss " in output.err and not output.out


@pytest.mark.slow
def test_a_hugging_face_model_with_lora(tmp_path):
    import peft
    import transformers

    shape = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=50, num_hidden_layers=1, **shape)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "model")
    tokens = torch.arange(32).view(4, 8)
    batch = transformers.BatchEncoding({"input_ids": tokens, "labels": tokens})
    result = compare(
        model=lambda: peft.get_peft_model(
            transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model"),
            peft.LoraConfig(lora_dropout=0.1),
        ),
        batches=lambda: [batch],
        loss=lambda model, batch: model(**batch).loss,
        validation=[batch],
        steps=20,
    )
    (losses,) = result.validation.scape
    assert losses[0] == result.validation.adamw[0][0] and losses[-1] < losses[0] - 0.01
    assert abs(result.gap) < 0.01


@pytest.mark.parametrize(
    "changes, kind, words",
    [
        ({"model": network()}, TypeError, "model is a Sequential, expected a function"),
        ({"loss": nn.MSELoss()}, TypeError, "loss is a MSELoss"),
        ({"batches": [*ROWS]}, TypeError, "batches is a list"),
        ({"schedule": 0.1}, TypeError, "schedule is a float"),
        ({"steps": 1e3}, TypeError, "steps is 1000.0"),
        ({"ranks": 0}, ValueError, "ranks is 0"),
        ({"max_grad_norm": math.nan}, ValueError, "max_grad_norm is nan"),
        ({"options": "slow_links"}, TypeError, "options is a str"),
        ({"options": {"max_grad_norm": 1}}, TypeError, "so that AdamW clips too"),
        ({"validation": ROWS[0]}, TypeError, "validation is a Tensor"),
        ({"validation": iter(ROWS)}, TypeError, "expected a list of batches"),
        ({"validation": []}, ValueError, "no batch"),
        ({"device": "cuda:99"}, ValueError, "torch finds"),
        ({"device": "meta"}, ValueError, "expected the CPU or a CUDA device"),
        ({"device": "gpu"}, ValueError, "expected the CPU or a CUDA device"),
        ({"batches": partial(list, threading.Lock())}, TypeError, "cannot be sent.*lock"),
    ],
)
def test_invalid_arguments_start_no_rank(changes, kind, words, monkeypatch):
    monkeypatch.delattr(subprocess, "Popen")
    with pytest.raises(kind, match=words):
        compare(**changes)


def on_rank_1(fault, in_class):
    """Returns a hook that fails on one rank, while the other waits in a step."""

    def hook(step, _, optimizer):
        if step == 2 and dist.get_rank() == 1 and isinstance(optimizer, in_class):
            fault()

    return {"before_step": hook}


def unseeded_batches():
    return [ROWS[0] * random.Random().random()]


FAULTS = {
    "raises": (
        on_rank_1(lambda: {}["label"], scape.SparseAdamW),
        RuntimeError,
        r"(?s)rank 1 raised KeyError: 'label'.*line \d+, in hook",
    ),
    "killed": (
        on_rank_1(lambda: os.kill(os.getpid(), signal.SIGKILL), torch.optim.AdamW),
        RuntimeError,
        "rank 1 was killed by signal 9",
    ),
    "option": ({"options": {"density": 2}}, ValueError, "density"),
    "sgd": ({"optimizer": lambda m: torch.optim.SGD(m.parameters())}, TypeError, "returned a SGD"),
    "other_model": (
        {"optimizer": lambda _: torch.optim.AdamW(network().parameters())},
        ValueError,
        "not of its argument",
    ),
    "no_gradient": ({"loss": lambda _, x: error_of(network(), x)}, ValueError, "no parameter"),
    "vector": ({"loss": lambda model, x: model(x)}, ValueError, r"shape \(8, 16\)"),
    "one_batch": ({"batches": lambda: ROWS[0]}, TypeError, r"batches\(\) returned a Tensor"),
    "empty": ({"batches": list}, ValueError, "returned no batch"),
    "unseeded": ({"batches": unseeded_batches}, ValueError, "gave step 1 other data"),
}


@pytest.mark.parametrize(
    "name", ["raises", *(pytest.param(name, marks=pytest.mark.slow) for name in [*FAULTS][1:])]
)
def test_a_fault_in_a_rank_raises_in_the_caller(name):
    changes, kind, words = FAULTS[name]
    with pytest.raises(kind, match=words):
        compare(**changes)


ENDLESS = """
import os, pathlib, scape, signal, time, torch

signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job ignores it.

def batches():
    pathlib.Path(f"{os.getpid()}.pid").touch()
    time.sleep(1000)

scape.compare(lambda: torch.nn.Linear(4, 4), batches, lambda model, x: model(x).sum(), steps=1,
              optimizer=lambda model: torch.optim.AdamW(model.parameters()))
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_the_ranks_end_with_their_caller(ending, tmp_path):
    (tmp_path / "script.py").write_text(ENDLESS)
    environment = {**os.environ, "TMPDIR": str(tmp_path / "temporary")}
    (tmp_path / "temporary").mkdir()
    with subprocess.Popen([sys.executable, "script.py"], cwd=tmp_path, env=environment) as script:
        wait_until(lambda: len([*tmp_path.glob("*.pid")]) == 2 or script.poll() is not None)
        script.send_signal(ending)
    assert script.returncode == -ending
    wait_until(lambda: not any(is_running(path.stem) for path in tmp_path.glob("*.pid")))


@pytest.mark.slow
def test_a_module_that_compares_on_import_does_not_recurse(tmp_path):
    (tmp_path / "experiment.py").write_text(ENDLESS)
    command = [sys.executable, "-c", "import experiment"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "move that call into a function" in done.stderr


def test_the_table_and_the_plot_show_the_spread_of_paired_gaps(tmp_path):
    curves = scape.Curves([0, 10], adamw=[[4, 2], [4, 1]], scape=[[4, 2.2], [4, 0.8]])
    result = scape.Comparison(scape.Curves([10], [[3], [3]], [[1], [math.nan]]), curves)
    last = [cell.strip() for cell in str(result).splitlines()[-1].split("|")[1:-1]]
    assert last[:3] == ["10", "1.500 (1.000 to 2.000)", "1.500 (0.8000 to 2.200)"]
    assert last[3] == "-5.00% (-20.00% to +10.00%)" and result.gap == pytest.approx(-0.05)
    assert math.isnan(scape.Comparison(result.training).gap)  # a diverged seed is not dropped
    assert scape.Comparison(scape.Curves([1], [[-2]], [[-1]])).gap == 0.5

    gaps = result.plot(tmp_path / "losses.png").axes[2]
    band = gaps.collections[0].get_paths()[0].vertices[:, 1]
    assert [band.min(), band.max()] == pytest.approx([-20, 10])
    assert (tmp_path / "losses.png").read_bytes().startswith(b"\x89PNG")
    with pytest.raises(ValueError, match="expected the same seeds"):
        scape.Curves([0, 10], [[4, 2], [4, 1]], [[4, 2]])
