# SPDX-License-Identifier: Apache-2.0
"""bench.time_to_loss: its table, and that its processes train as bench.convergence does."""

import subprocess
import sys

import pytest
from matplotlib.figure import Figure

from bench.convergence.corpus import Corpus
from bench.convergence.files import ROOT
from bench.convergence.native import Library
from bench.convergence.store import Store
from bench.convergence.training import train
from bench.time_to_loss.__main__ import runs_of
from bench.time_to_loss.plot import draw_link
from bench.time_to_loss.table import cells
from bench.time_to_loss.trial import Record, Trial


def test_times_are_interpolated_and_those_of_a_sampled_run_are_marked():
    (run,) = runs_of(["method=diloco interval=2 steps=10"])
    whole, sampled = Trial(run, "fast", 1, 1, 10), Trial(run, "slow", 1, 1, 6)
    records = {
        whole: Record(list(range(11)), [], [(2, 5.0), (10, 4.0)], 0),
        sampled: Record([0, 50, 100, 101, 120, 121, 140], [], [], 0),
    }
    assert cells(whole, records, [6, 4.25, 3])[1:5] == ("2", "8", "-", "10")
    assert cells(sampled, records, [6, 4.25, 3])[1:5] == ("20 *", "80 *", "-", "100 *")
    axes = Figure().subplots()
    draw_link(axes, "slow", records, highest=4.5)
    (line,) = axes.lines
    assert line.get_xydata().tolist() == [[20, 5], [100, 4]]
    assert line.get_label() == "DiLoCo, extrapolated"


def test_the_plot_tells_scapes_wire_formats_apart():
    record = Record(list(range(11)), [], [(2, 5.0), (10, 4.0)], 0)
    runs = runs_of(["wire=float4 steps=10", "wire=ternary steps=10"])
    axes = Figure().subplots()
    draw_link(axes, "slow", {Trial(run, "slow", 1, 1, 10): record for run in runs}, highest=4.5)
    styles = {line.get_label(): line.get_linestyle() for line in axes.lines}
    assert styles == {"scape": "-", "scape, slow_links": "-."}


WITHOUT_MATPLOTLIB = """
import sys
sys.modules["matplotlib"] = None
from bench.time_to_loss.__main__ import Record, main, parse_arguments, trials_on
options = parse_arguments()
(trial,) = trials_on("loopback", options)
Record(list(range(11)), [], [(2, 5.0), (10, 4.0)], 0).save(trial, options.out)
sys.exit(main())
"""


def test_the_table_needs_no_matplotlib(tmp_path):
    options = ["method=dense steps=10", "--links=loopback", f"--out={tmp_path}"]
    command = [sys.executable, "-c", WITHOUT_MATPLOTLIB, *options]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "1 of 1 runs are finished" in done.stdout and "install matplotlib" in done.stderr


@pytest.mark.slow
def test_processes_reach_the_loss_of_the_simulated_ranks(tmp_path):
    pytest.importorskip("scape")
    corpus = tmp_path / "corpus"
    for source in "abcd":
        (corpus / source).mkdir(parents=True)
        (corpus / source / "text").write_text(" ".join(f"{source}{i}" for i in range(3000)))
    tolerances = {
        "method=diloco bits=4 interval=2 overlap=2": 1e-4,
        "method=sparseloco interval=2": 1e-4,
        "method=dense": 0.01,  # DDP sends bfloat16
        "delay=1 ramp=0.5 damping=8": 0.05,  # the package has other shards
    }
    lines = [f"{line} ranks=2 batch=8 steps=7" for line in tolerances]
    options = ["--links=loopback", "--compute-ms=1", f"--corpus={corpus}", f"--out={tmp_path}"]
    command = [sys.executable, "-m", "bench.time_to_loss", *lines, *options]
    assert "4 of 4 runs are finished" in subprocess.check_output(command, cwd=ROOT, text=True)
    library = Library(ROOT / "include", ROOT / "build/convergence")
    library.build({"ranks"}, jobs=1)
    for run, tolerance in zip(runs_of(lines), tolerances.values()):
        (path,) = tmp_path.glob(f"{run.method}-*.json")
        expected = train(run, Store(tmp_path, Corpus(corpus), library), print).loss
        assert Record.load(path).losses[-1][1] == pytest.approx(expected, abs=tolerance), run
