# SPDX-License-Identifier: Apache-2.0
"""Selection, resumption and the table."""

import math
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest

from bench.convergence.corpus import Corpus
from bench.convergence.files import ROOT
from bench.convergence.native import Library
from bench.convergence.rate_plot import plot_rates
from bench.convergence.settings import parse_runs
from bench.convergence.store import Result, Store
from bench.convergence.suites import select
from bench.convergence.table import gap_at_equal_rate, gap_to_dense, sections_of


@pytest.mark.slow
def test_a_command_resumes_and_new_headers_invalidate_only_scapes_runs(tmp_path):
    def command(*arguments):
        common = ["--out", tmp_path, "--set", "workload=regression steps=4", "--jobs", "2"]
        words = [sys.executable, "-m", "bench.convergence", *common, *arguments]
        return subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)

    first = command("density=0,0.1")  # the library refuses density 0
    assert first.returncode == 1 and first.stderr.count("FAILED") == 1
    assert "4 of 5 runs are finished" in first.stdout
    assert "scape density=0.1" in (tmp_path / "plot.svg").read_text()

    second = command("density=0.1")
    assert second.returncode == 0 and "[1/" not in second.stderr
    assert second.stdout == first.stdout.replace("4 of 5", "4 of 4")

    include = shutil.copytree(ROOT / "include", tmp_path / "include")
    assert "todo" not in command("density=0.1", "--include", include, "--list").stdout
    (include / "scape/optim/adamw.hpp").write_text("// another version")
    table = command("density=0.1", "--include", include, "--report").stdout
    assert "3 of 4 runs are finished" in table and "| scape" not in table


@pytest.mark.parametrize("workload", ["llama", "train_gpt"])
def test_another_corpus_invalidates_results(tmp_path, workload):
    def store():
        library = Library(ROOT / "include", tmp_path)
        return Store(tmp_path / "runs", Corpus(tmp_path / "corpus"), library)

    for source in "abcd":
        (tmp_path / "corpus" / source).mkdir(parents=True)
        (tmp_path / "corpus" / source / "text").write_text(source * 10_000)
    (run,) = parse_runs(f"workload={workload} method=dense")
    store().save(run, Result(1, 2, 3, 4))
    assert store().load(run) == Result(1, 2, 3, 4)
    (tmp_path / "corpus/d/text").write_text("e" * 10_000)
    assert store().load(run) is None


def test_the_gap_is_to_the_best_dense_rate_on_the_same_seeds():
    runs = select(["method=dense lr=1,2,3 seed=1,2", "ranks=4 seed=1,2", "ranks=16 seed=2"])
    losses = [math.nan, 9, 3, 4, 5, 3.5, 3.5, 4, 4]
    (rows,) = sections_of({run: Result(loss, 1, 1, 1) for run, loss in zip(runs, losses)}).values()
    assert gap_to_dense(rows[3], rows) == ("+0.2500", "2")
    assert gap_to_dense(rows[4], rows) == ("+0.5000", "3 (edge)")
    assert gap_to_dense(rows[3], rows[2:]) == ("-0.5000", "3 (only 1 tried)")


def test_a_sweep_compares_at_equal_rates_and_plots_a_panel_per_workload(tmp_path):
    runs = select(["rates"], only="workload=mlp,llama")
    results = {
        run: Result((1.02 if run.method == "scape" else 1) / run.lr, 1, 1, 1) for run in runs
    }
    sections = sections_of(results)
    for rows in sections.values():
        assert [gap_at_equal_rate(row, rows) for row in rows] == 3 * ["-"] + 3 * ["+2.00 %"]
    assert plot_rates(sections, tmp_path / "rates.svg")
    plot = (tmp_path / "rates.svg").read_text()
    assert plot.count('id="axes_') == 2 and "<!-- small -->" in plot and "<!-- mlp -->" in plot
    dense_only = {run: result for run, result in results.items() if run.method == "dense"}
    assert not plot_rates(sections_of(dense_only), tmp_path / "none.svg")


def test_the_linear_schedule_is_that_of_hugging_faces_trainer():
    (run,) = parse_runs("schedule=linear warmup=0 steps=4 lr=1")
    assert [run.lr_at(step) for step in range(4)] == [1, 0.75, 0.5, 0.25]


def test_the_recommended_settings_keep_the_rate_and_betas_of_a_dense_run():
    runs = select(["damping", "damping_workloads", "damping_large", "rates", "low_rates"])
    for run in runs:
        assert replace(run.baselines()[0], lr=run.lr, beta1=run.beta1) in runs


def test_filters_pick_runs_and_baselines():
    assert select(["all"], "seed=3", "kill_every=100 delay=1") == parse_runs(
        "batch=64 steps=1000 lr=6e-3 ramp=0.5 ranks=8 kill_every=100 delay=1 seed=3"
    )
    assert [run.lr for run in select(["beta2=0.999"], only="method=dense")] == [1.5e-3, 3e-3, 6e-3]


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("lama", "unknown suite"),
        ("rank=4", "the keys are"),
        ("density=nan", "expected 0 to 1"),
        ("ranks=64", "not a multiple"),
        ("method=dense density=0.5", "does not apply"),
        ("workload=train_gpt skew=1", "without skew"),
        ("workload=resnet ranks=4 skew=1", "several data sources"),
        ("workload=lora method=muon", "only the workload llama"),
        ("workload=train_gpt weights=bfloat16", "another workload"),
        ("workload=train_gpt schedule=linear", "only the cosine"),
        ("rule=adams weights=bfloat16", "needs rule=adamw"),
        ("residual=bfloat16", "needs buckets"),
        ("delay_start=5", "needs delay=1"),
        ("kill_every=5 ranks=1", "at least 2 ranks"),
        ("kill_every=5 workload=train_gpt", "another workload"),
        ("kill_every=5 steps=5", "kills no rank"),
        ("method=diloco interval=4 overlap=5", "longer than interval"),
        ("micro_batches=2", "needs buckets"),
        ("shares=3:1", "expected 4 whole numbers"),
        ("buckets=4 micro_batches=3", "does not divide a rank's 4 rows"),
    ],
)
def test_invalid_settings_are_refused(settings, cause):
    with pytest.raises(ValueError, match=cause):
        select([settings])
