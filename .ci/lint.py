#!/usr/bin/env python3
# SPDX-License-Identifier: Apache-2.0
"""Runs clang-tidy, shellcheck, ruff and mypy.

Checks the given files, or all files that .ci/lint_exempt.txt does not list. A header is checked
through the sources that include it, or by itself if none does. With --changed, clang-tidy checks
the paths on standard input and one includer of each header. CLANG_TIDY names another clang-tidy.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

from lint_units import INCLUDE_FOLDERS, Unit, nearest_includer, outermost, plan_units

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = (".ci", "bench", "cmake", "docs", "examples", "include", "tests")
WORK = Path("build/lint")
PYTHON_TOOLS = ("ruff==0.17.8", "mypy==2.5.0", "nanobind>=3.1")  # for the binding's headers
CLANG_TIDY = os.environ.get("CLANG_TIDY", "clang-tidy-22")
ALSO_FOR_NVCC = ("include/", "examples/pytorch/")
FOR_C99_TRAINERS = ("examples/c_interface/", "tests/c/")
NOT_PARSED = {
    "tests/compile_fail/*": "must not compile",
    "tests/fixtures/*": "compiles only against an earlier release",
}
# Exempt sources that instantiate the library's templates for the host and for CUDA.
INSTANTIATING = ("examples/quickstart/quickstart.cpp", "bench/primitives/cuda/kernels.cu")
# These files need the macro that chooses the C interface's backend.
C_INTERFACE = (
    "bench/features/trainer.c",
    "include/scape/scape.cpp",
    "include/scape/detail/c/",
    "examples/c_interface/",
    "tests/c/",
)
# The macros of the C interface, for the first pattern that a file's path has.
C_BACKENDS = {
    "nccl": ["SCAPE_C_NCCL"],
    "staged": ["SCAPE_C_STAGED"],
    "gloo|transports|backend_host|features": ["SCAPE_C_HOST", "SCAPE_C_WITH_GLOO"],
    "": ["SCAPE_C_MPI"],
}
NEEDS_GLOO = r"gloo|free_address|two_sites"
# A fraction of the static analyzer's default budget per function keeps CI short. It must follow
# small functions at any depth, or it misses that detail::expect throws.
ANALYZER = ("-Xclang", "-analyzer-config", "-Xclang", "max-nodes=15000,ipa-always-inline-size=8")


def output_of(*command: str) -> str:
    """Returns both output streams, or nothing if the program is not installed."""
    if not shutil.which(command[0]):
        return ""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def relative(path: str) -> str:
    return os.path.relpath(Path(path).resolve(), ROOT)


def all_files() -> list[str]:
    return sorted(
        f"{parent}/{name}" for top in FOLDERS for parent, _, names in os.walk(top) for name in names
    )


def all_new_files() -> list[str]:
    exempt = set(Path(".ci/lint_exempt.txt").read_text().splitlines())
    return [file for file in all_files() if file not in exempt]


class ClangTidy:
    """Parses files with the flags of their backend and reports findings in `files` only."""

    def __init__(self, files: list[str]) -> None:
        if not shutil.which(CLANG_TIDY):
            sys.exit(f"lint: cannot run {CLANG_TIDY}")
        toolkit = re.search(r"_HERE_=(.*)/bin", output_of("nvcc", "--dryrun", "-c", "none.cu"))
        self.cuda = toolkit[1] if toolkit else None
        self.mpi = re.findall(r"(?<!\S)-I(\S+)", output_of("mpicxx", "-show"))
        self.files = files
        self.seen: set[str] = set()

    def obstacle(self, file: str) -> str | None:
        for pattern, reason in NOT_PARSED.items():
            if fnmatch(file, pattern):
                return reason
        includes = re.findall(r"^#include .*", Path(file).read_text(), re.MULTILINE)
        names = " ".join([file, *includes])
        if not self.cuda and re.search(r"\.cuh?\b|cuda|nccl|devices", names):
            return "the CUDA Toolkit is not installed"
        if not self.mpi and re.search(r"\bmpi", names):
            return "MPI is not installed"
        if not Path("/usr/include/gloo").is_dir() and re.search(NEEDS_GLOO, names):
            return "Gloo is not installed"
        return None

    def flags(self, file: str) -> list[str]:
        folders = [*INCLUDE_FOLDERS, str(WORK)]
        system = [*self.mpi, "/usr/include/eigen3"]
        macros = ["DOCTEST_CONFIG_SUPER_FAST_ASSERTS", "OMPI_SKIP_MPICXX", "MPICH_SKIP_MPICXX"]
        # examples/CMakeLists.txt defines these two.
        macros += ["EIGEN_STACK_ALLOCATION_LIMIT=1048576", 'SCAPE_EXAMPLES_CORPUS=""']
        if file.endswith(".c"):
            language = ["-xc", "-std=gnu99" if file.startswith(FOR_C99_TRAINERS) else "-std=gnu23"]
        else:
            language = ["-xc++", "-std=c++20" if file.startswith(ALSO_FOR_NVCC) else "-std=c++23"]
        if self.cuda:
            system += [f"{self.cuda}/include", f"{self.cuda}/include/cccl"]
        if file.startswith("examples/pytorch/cpp/"):
            system += [*map(str, WORK.glob("env/lib/*/site-packages/nanobind/include"))]
            system.append(sysconfig.get_path("include"))
        if file.startswith(C_INTERFACE):
            macros += next(each for part, each in C_BACKENDS.items() if re.search(part, file))
        if file.endswith((".cu", ".cuh")):
            language = ["-xcuda", "--cuda-host-only", "-nocudalib", f"--cuda-path={self.cuda}"]
            language.append("-std=c++20")
        if backend := re.match(r"tests/(gloo|mpi|nccl)/(?!examples/)", file):
            macros.append(f"SCAPE_TEST_{backend[1].upper()}")
            if file == "tests/nccl/test_sites.cu":
                macros.append("SCAPE_TEST_WITH_GLOO")
        elif file.startswith("tests/cuda_versions/"):  # so that it joins a unit
            macros.append("SCAPE_TEST_NCCL")
        return [
            *language,
            *ANALYZER,
            *(f"-I{ROOT / folder}" for folder in folders),
            *(f"-isystem{folder}" for folder in system),
            *(f"-D{macro}" for macro in macros),
        ]

    def units(self, files: list[str]) -> list[list[str]]:
        """The largest come first."""
        by_flags = defaultdict(list)
        for file in files:
            if reason := self.obstacle(file):
                self.seen.add(file)
                print(f"clang-tidy: not parsed: {file}: {reason}")
            else:
                by_flags[tuple(self.flags(file))].append(file)
        units = [unit for alike in by_flags.values() for unit in plan_units(alike)]
        return sorted(units, key=len, reverse=True)

    def run(self, unit: Unit) -> tuple[bool, str]:
        reported: list[dict[str, object]] = [{"name": file} for file in self.files]
        if lines := unit.lines_of(self.files):
            reported.append({"name": str(unit.path), "lines": lines})
        options = ["--quiet", "--header-filter=.*", f"--line-filter={json.dumps(reported)}"]
        # Without "= {}" on a member, designated initializers that omit it warn under -Wextra.
        options.append("--checks=-readability-redundant-member-init")
        command = [CLANG_TIDY, *options, str(unit.path), "--", "-H", *self.flags(unit.files[0])]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        header = re.compile(r"^\.+ (.*)\n", re.MULTILINE)  # what -H prints
        self.seen.update(unit.files)
        self.seen.update(relative(path) for path in set(header.findall(done.stderr)))
        return done.returncode == 0, unit.locate(done.stdout or header.sub("", done.stderr))

    def check(self, files: list[str]) -> bool:
        start = time.monotonic()
        passed, messages = self.run(Unit(files, WORK))
        errors = re.findall(r"^(\S+?):\d+:.*\[clang-diagnostic-error\]$", messages, re.MULTILINE)
        if errors and len(files) > 1:
            apart = [file for file in files if file in errors] or files
            print(f"clang-tidy: checked separately, for a clash or an error: {' '.join(apart)}")
            rest = [file for file in files if file not in apart]
            results = [self.check(part) for part in (rest, *([file] for file in apart)) if part]
            return all(results)
        verdict = f"{time.monotonic() - start:.0f} s" if passed else "FAILED"
        print(f"clang-tidy: {verdict}: {' '.join(files)}" + ("" if passed else f"\n{messages}"))
        return passed


def lint_cpp(files: list[str], more_sources: tuple[str, ...], jobs: int) -> bool:
    sources = [file for file in files if file.endswith((".c", ".cpp", ".cu"))]
    headers = [file for file in files if file.endswith((".hpp", ".cuh"))]
    if not sources and not headers:
        return True
    # Some tests include the documentation's code blocks.
    pages = [str(page) for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"))]
    subprocess.run(["awk", "-f", f"{ROOT}/tests/docs/blocks.awk", *pages], cwd=WORK, check=True)
    if any(file.startswith("examples/pytorch/cpp/") for file in files):
        install_python_tools()
    c_headers = [file for file in files if file.endswith(".h")]  # checked where they are included
    tidy = ClangTidy([*sources, *headers, *c_headers])
    print(f"{CLANG_TIDY}: {len(sources)} sources, {len(headers)} headers")
    print("clang-tidy: not parsed: code under #if __CUDA_ARCH__")
    with ThreadPoolExecutor(jobs) as pool:
        results = list(pool.map(tidy.check, tidy.units([*more_sources, *sources])))
        unseen = [file for file in headers if file not in tidy.seen]
        results += pool.map(tidy.check, tidy.units(outermost(unseen)))
        unseen = [file for file in unseen if file not in tidy.seen]
        results += pool.map(tidy.check, tidy.units(unseen))
    return all(results)


def lint_changed_cpp(files: list[str], changed: set[str], jobs: int) -> bool:
    """Templates are checked only where a source instantiates them."""
    chosen = [file for file in files if file in changed]
    linted = [file for file in files if not any(fnmatch(file, p) for p in NOT_PARSED)]
    parsed = [*linted, *INSTANTIATING, *(f for f in all_files() if f.endswith((".hpp", ".cuh")))]
    headers = [file for file in chosen if file.endswith((".hpp", ".cuh"))]
    includers = [*INSTANTIATING] if any(file.startswith("include/") for file in headers) else []
    for header in headers:
        if source := nearest_includer(header, parsed, preferred=[*chosen, *includers]):
            includers.append(source)
    return lint_cpp(chosen, tuple(sorted(set(includers) - set(chosen))), jobs)


def passes(command: list[str], files: list[str]) -> bool:
    if not files:
        return True
    print(f"{Path(command[0]).name}: {' '.join(files)}", flush=True)
    return subprocess.run([*command, *files], check=False).returncode == 0


def lint_shell(files: list[str]) -> bool:
    scripts = [file for file in files if file.endswith(".sh") or file == ".ci/run"]
    return passes(["shellcheck", "--external-sources", "--source-path=SCRIPTDIR"], scripts)


def install_python_tools() -> Path:
    tools = WORK / "env/bin"
    if not (tools / "pip").exists():
        subprocess.run([sys.executable, "-m", "venv", tools.parent], check=True)
    install = [f"{tools}/pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([*install, *PYTHON_TOOLS], check=True)
    return tools


def lint_python(files: list[str]) -> bool:
    modules = [file for file in files if file.endswith(".py")]
    if not modules:
        return True
    tools = install_python_tools()
    ruff = ["--no-cache", "--quiet", "--config=.ci/ruff.toml"]
    mypy = ["--strict", "--follow-imports=silent", "--ignore-missing-imports"]
    typed = [file for file in modules if not re.match("tests/|cmake/conan/test_package/", file)]
    results = [
        passes([f"{tools}/ruff", "check", *ruff], modules),
        passes([f"{tools}/ruff", "format", "--diff", *ruff], modules),
        passes([f"{tools}/mypy", *mypy, f"--cache-dir={WORK}/mypy"], typed),
    ]
    return all(results)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="*", type=relative)
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--install-only", action="store_true", help="only install the tools")
    parser.add_argument("--changed", action="store_true", help="read the changed paths")
    arguments = parser.parse_args()
    os.chdir(ROOT)
    for file in arguments.files:
        if not Path(file).is_file():
            parser.error(f"{file} is not a file")
    WORK.mkdir(parents=True, exist_ok=True)
    if arguments.install_only:
        install_python_tools()
        return 0
    files = arguments.files or all_new_files()
    results = [lint_shell(files), lint_python(files)]
    if arguments.changed:
        results.append(lint_changed_cpp(files, set(sys.stdin.read().splitlines()), arguments.jobs))
    else:
        results.append(lint_cpp(files, () if arguments.files else INSTANTIATING, arguments.jobs))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
