# SPDX-License-Identifier: Apache-2.0
"""The tiny run of bench/paper. Ranks are forked in torchrun's place, which saves their imports."""

import functools
import json
import os
import sys
from pathlib import Path

import on_cpu
import pytest
import torch.distributed as dist
from manual_blocks import ROOT

sys.path.append(str(ROOT))

from bench.paper import launch, log, runs  # noqa: E402
from bench.paper.__main__ import main  # noqa: E402


def work(folder, options, *flags):
    """Returns the number of the model's parameters."""
    from bench.paper import worker

    rank, counts = str(dist.get_rank()), []
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2")

    def count(_, context):
        counts.append(sum(p.numel() for p in context.model[0].parameters()))

    worker.Recorder.on_train_end = count
    worker.train(Path(folder), json.loads(options), [*flags, "--num-workers", "0"])
    return counts[0]


def results(run):
    """All that a resumed run must repeat bitwise."""
    records = log.read_log(run.folder / runs.LOG)
    return [(r["step"], r.get("loss"), r.get("validation"), r.get("density")) for r in records]


@pytest.mark.core
@pytest.mark.gpu_only
def test_the_tiny_experiment_trains_resumes_and_reports(ranks, tmp_path, monkeypatch):
    with on_cpu.importing():
        import bench.paper.worker  # noqa: F401

    def fork(command, _):
        words = command[command.index("bench.paper.worker") + 1 :]
        model = runs.load_run(Path(words[0])).setup.model
        if model.family == "gpt":
            words += "--save-retain-interval", "3"  # for the restart below
        assert ranks(2, work, *words) == [model.parameters] * 2
        return 0

    check_once = functools.cache(launch.call)

    def call(command):
        if "bench.paper.node" in command:
            return check_once((*command[:-1], "1"))  # the runs differ only in their bytes
        return main(command[command.index("bench.paper") + 1 :])

    def paper(flags):
        line = ["--tiny", "--transformer-impl", "local", "--out", str(tmp_path / "out")]
        assert main([*line, *flags.split()]) == 0
        return runs.stored_runs(tmp_path / "out")

    monkeypatch.setattr(launch, "call_logged", fork)
    monkeypatch.setattr(launch, "call", call)

    (dense,) = paper("--models llama --densities dense --stop 4")
    assert dense.saved_step() == 4 and not dense.has_reached(None)
    paper("--models llama --densities dense 0.01")
    assert [path.name for path in dense.checkpoints.glob("iter_*")] == ["iter_0000006"]

    gpt, *llamas = paper("--models gpt --densities recommended")
    whole = results(gpt)
    (gpt.folder / runs.FINISHED).unlink()  # as after a kill during the last save
    gpt.tracker.write_text("3")
    (gpt.checkpoints / "latest_train_state.pt").unlink()  # Megatron prefers it to the tracker
    paper("--models gpt --densities recommended")
    # The run has dropout. Step 4 reports on step 3, whose density the checkpoint does not hold.
    assert results(gpt) == [(*row[:3], None) if row[0] == 4 else row for row in whole]

    for run in (gpt, *llamas):
        losses = [loss for _, loss, _, _ in results(run) if loss]
        assert len(losses) == 6 and losses[-1] < losses[0] - 0.1 and run.has_reached(None)
    report = (tmp_path / "out/report.md").read_text(encoding="utf-8")
    assert report.count("| 6 of 6 |") == 3 and "at step 6" in report
