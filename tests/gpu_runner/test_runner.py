# SPDX-License-Identifier: Apache-2.0
"""The runner of gpu-test, on a mock doctest program whose cases do what their names say."""

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))

from bench.gpu.runner import suites  # noqa: E402
from bench.gpu.runner.doctest_cases import Case, CaseRunner  # noqa: E402
from bench.gpu.runner.job import Job  # noqa: E402
from bench.gpu.runner.node import Node, Sharing  # noqa: E402
from bench.gpu.runner.report import Report  # noqa: E402

PROGRAM = """
if [ "$1" = --list-test-cases ]; then printf '%s\\n' '[doctest] listing' ===== {names}; exit; fi
number=0
for name in {names}; do
  number=$((number + 1))
  [ $number -ge "${{1#*=}}" ] && [ $number -le "${{2#*=}}" ] || continue
  case $name in
    crashes) echo last words; kill -KILL $$ ;;
    hangs) sleep 60 ;;
    fails) echo "[case FAILED] $name" ;;
    skips) echo "[case skipped] $name; needs 2 devices" ;;
    *) echo "[case passed] $name" ;;
  esac
done
"""


def script(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def make_job(folder: Path, names: str, seconds: float = 60) -> Job:
    script(folder / "tests/cuda/cuda_mock", PROGRAM.format(names=names))
    report = Report(folder / "report")
    report.begin("part")
    node = Node(folder, None, ["mock"])
    return Job(node, report, folder, time.monotonic() + seconds, 1, False, re.compile(""), [])


def test_a_crash_a_hang_and_a_failure_cost_one_case_each(tmp_path: Path) -> None:
    job = make_job(tmp_path, "first crashes hangs fails skips last")
    CaseRunner(job, silence=2).run(suites.cases_of(job, "cuda/cuda_*"), 1)
    text = job.report.path.read_text()
    assert job.report.summary("part") == "2 passed, 1 skipped, 3 FAILED"
    assert "crashes; exit code -9\n    last words" in text and "hangs; timed out" in text
    assert "skips; needs 2 devices" in text


def test_the_time_limit_names_the_cases_that_it_leaves(tmp_path: Path) -> None:
    job = make_job(tmp_path, "first hangs last", seconds=2)
    suites.kernels(job)
    assert job.report.summary("part") == "1 passed, 0 skipped, 0 FAILED, 2 not run"
    assert "[case not run] cuda_mock: last" in job.report.path.read_text()


@pytest.mark.parametrize(
    ("before", "after", "summary"),
    [
        ("COMPUTE-SANITIZER", "exit 0", "4 passed, 0 skipped, 0 FAILED"),
        ("Invalid __global__ read", "exit 86", "0 passed, 0 skipped, 4 FAILED"),
        ("COMPUTE-SANITIZER", "exit 86", "4 passed, 0 skipped, 4 FAILED"),
        ("Error: Device not supported.", "exit 1", "0 passed, 4 skipped, 0 FAILED"),
    ],
)
def test_the_sanitizers_reports_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str, after: str, summary: str
) -> None:
    job = make_job(tmp_path, "first")
    script(tmp_path / "tests/nccl/nccl_sparse", "")
    run = 'while [ "$1" != --tool ]; do shift; done; shift 2; "$@"'
    script(tmp_path / "bin/compute-sanitizer", f'echo "========= {before}"; {run}; {after}')
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    suites.sanitizer(job)
    assert job.report.summary("part") == summary


@pytest.mark.parametrize(
    ("program", "name", "sharing"),
    [
        ("cuda_packed_bitmask", "any", Sharing.NONE),
        ("nccl_sparse", "a step", Sharing.THREADS),
        ("nccl_sparse", "a graph", Sharing.NONE),
        ("nccl_nccl", "ranks are processes", Sharing.PROCESSES),
    ],
)
def test_ranks_share_the_only_gpu(
    tmp_path: Path, program: str, name: str, sharing: Sharing
) -> None:
    assert suites.sharing_of(make_job(tmp_path, ""), Case(Path(program), 1, name)) == sharing


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("--list", 0),
        ("kernels -k first", 0),
        ("kernels", 1),
        ("kernels=0", 3),
        ("kernels=soon", 2),
        ("kernel", 2),
    ],
)
def test_the_exit_code(tmp_path: Path, words: str, code: int) -> None:
    make_job(tmp_path, "first fails")
    emulator = script(tmp_path / "emulator", 'shift; exec "$@"')
    options = [f"--emulator={emulator}", f"--programs={tmp_path}", f"--out={tmp_path}"]
    command = [sys.executable, "-m", "bench.gpu", "test", *options, *words.split()]
    assert subprocess.run(command, cwd=ROOT, check=False).returncode == code
