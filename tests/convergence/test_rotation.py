# SPDX-License-Identifier: Apache-2.0
"""bench.rotation: its delays, its search and its command."""

import copy
import math
from dataclasses import replace

import pytest
import torch

from bench.paper.tokens import write_tiny_corpus
from bench.rotation.__main__ import main
from bench.rotation.curves import steps_to, tuned
from bench.rotation.gpt import Gpt
from bench.rotation.pipeline import Pipeline
from bench.rotation.settings import ADAM, DAMPED, EXPERIMENTS, ROTATION, Run
from bench.rotation.text import from_dataset
from bench.rotation.training import Trainer, Training

CPU = torch.device("cpu")
RUN = Run(replace(EXPERIMENTS["tiny"].size, vocabulary=128, steps=60), ADAM, 4, 0.004, seed=1)


@pytest.fixture
def data(tmp_path):
    write_tiny_corpus(prefix := str(tmp_path / "data"))
    yield prefix
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def test_the_sizes_are_the_stated_ones_and_stages_partition_them():
    for name, millions in ("paper", 95.4), ("small", 1.1):
        with torch.device("meta"):
            model = Gpt(EXPERIMENTS[name].size)
        staged = [p for stage in model.stages(32) for p in stage]
        assert sorted(map(id, staged)) == sorted(map(id, model.parameters()))
        assert round(sum(p.numel() for p in staged) / 1e6, 1) == millions


def test_a_stage_computes_on_weights_as_old_as_its_delay(data):
    pipeline, history = Pipeline(RUN, CPU), []
    for step in range(7):
        history.append(copy.deepcopy(pipeline.model).stages(4))
        pipeline.step(step, from_dataset(data).batch(RUN.size, str(step)))
        for s, stage in enumerate(pipeline.stale_model.stages(4)):
            assert all(map(torch.equal, stage, history[max(0, step - (3 - s))][s]))
            assert not any(map(torch.equal, pipeline.model.stages(4)[s], history[-1][s]))


@pytest.mark.parametrize("method", [DAMPED, ROTATION, ADAM])
def test_a_run_resumes_bitwise(data, tmp_path, method):
    if method == DAMPED:
        pytest.importorskip("scape")
    run = replace(RUN, method=method)
    whole, parts = (Trainer(from_dataset(data), CPU, tmp_path / name) for name in "ab")
    assert max(parts.curve(run, limit=1)) == 50
    assert parts.curve(run) == whole.curve(run)
    assert whole.curve(run)[60] < whole.curve(run)[0] - 0.5


def test_the_first_crossing_counts():
    curve = {0: 5.0, 10: 3.0, 20: 4.5, 30: 2.0, 40: math.nan}
    assert [steps_to(curve, target) for target in (4, 2, 1)] == [5, 30, math.inf]


@pytest.mark.parametrize("best", [0.0005, 0.004, 0.016])
def test_the_search_finds_the_fastest_rate(best):
    def train(run, target, _):
        return {0: 9.0, 100 + round(10 * abs(math.log2(run.lr / best))): target}

    assert tuned(RUN, 1.0, train).lr == best


def test_the_command_reports_and_trains_nothing_twice(data, tmp_path, capsys, monkeypatch):
    words = ["--data", data, "--out", str(tmp_path), "--device=cpu"]
    main(["tiny", "--steps=20", *words])
    report = capsys.readouterr().out
    assert f"| {ROTATION} | 4 |" in report and "not reached" not in report
    assert "<svg" in (tmp_path / "tiny/loss.svg").read_text()
    monkeypatch.delattr(Training, "advance")
    main(["tiny", "--steps=20", *words])
    assert capsys.readouterr().out == report
    with pytest.raises(ValueError, match="give more with --data"):
        main(["paper", *words])
