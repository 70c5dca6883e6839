# SPDX-License-Identifier: Apache-2.0
"""Checks the manual's ```sh blocks without running them, since many are long benchmarks.

A block must parse, and the files, presets, CMake targets and options, variables, Python modules and
long flags of this project that it names must exist. Targets and flags are looked up in the sources,
so the result does not depend on what this machine can build.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE_FOLDERS = (".ci", "bench", "cmake", "docs", "examples", "include", "tests")
SOURCE_SUFFIXES = (".cpp", ".cu", ".cuh", ".hpp", ".py", ".sh")
EXTERNAL_MODULES = ("pip", "pytest", "venv")
GOOGLE_BENCHMARK = ("counters_tabular", "filter", "repetitions", "min_time", "out")
# Source folders whose programs are built in a folder of another name.
OUTPUT_FOLDERS = {
    ROOT / "bench/primitives": ROOT / "bench",
    ROOT / "bench/primitives/cuda": ROOT / "bench/cuda",
    ROOT / "bench/studies/basis_rotation": ROOT / "examples/basis_rotation",
}


def files(*folders: str) -> list[Path]:
    return [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]


def read(paths: Iterable[Path]) -> str:
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


def sources(paths: Iterable[Path]) -> str:
    return read(path for path in paths if path.suffix in SOURCE_SUFFIXES)


CMAKE_FILES = [ROOT / "CMakeLists.txt", *ROOT.glob("cmake/*.cmake")]
CMAKE_FILES += [path for path in files(*SOURCE_FOLDERS) if path.name == "CMakeLists.txt"]
BOOTSTRAP = read([ROOT / "cmake/bootstrap.sh", ROOT / "cmake/gpu.sh"])
SETTINGS = read([*CMAKE_FILES, ROOT / ".ci/run", ROOT / "tests/pytorch/case_rules.py"])
SETTINGS += sources(files("bench", "cmake", "examples", "include", "tests/support"))
PRESETS = {
    kind: {preset["name"] for preset in presets if not preset.get("hidden")}
    for kind, presets in json.loads(read([ROOT / "CMakePresets.json"])).items()
    if kind.endswith("Presets")
}


def find_targets() -> dict[str, Path]:
    """Maps each target to the folder of its sources."""
    targets = {}
    for path in CMAKE_FILES:
        text = read([path])
        for name in re.findall(r"add_(?:executable|custom_target|docs)\((\w+)", text):
            own_folder = path.parent / name
            targets[name] = own_folder if own_folder.is_dir() else path.parent
        for name in re.findall(r"add_library\((\w+) SHARED", text):
            targets[f"lib{name}.so"] = path.parent
    for pattern, prefix in (  # one target per file
        ("bench/primitives/bench_*.cpp", ""),
        ("bench/primitives/cuda/bench_*.cu", "cuda_"),
        ("tests/*/test_*.cpp", ""),
    ):
        targets.update({prefix + path.stem: path.parent for path in ROOT.glob(pattern)})
    return targets


TARGETS = find_targets()


def commands(block: str) -> Iterator[list[str]]:
    """Yields the words of each simple command."""
    for line in block.replace("\\\n", " ").splitlines():
        line = re.sub(r"(^|\s)#.*", "", line)
        words = shlex.shlex(line, posix=True, punctuation_chars=";&|")
        words.whitespace_split, words.commenters = True, ""
        command: list[str] = []
        for word in words:
            if word in (";", "&", "&&", "|", "||"):
                yield command
                command = []
            else:
                command.append(word)
        yield command


def missing_flags(program: str, arguments: list[str], text: str) -> Iterator[str]:
    for argument in arguments:
        flag = argument.split("=")[0]
        if flag.startswith("--benchmark_") and "benchmark/benchmark.h" in text:
            if flag.removeprefix("--benchmark_") not in GOOGLE_BENCHMARK:
                yield f"{flag} is not a known flag of Google Benchmark"
        elif re.match(r"--\w", flag) and flag != "--help" and f'"{flag}"' not in text:
            yield f"{program} has no {flag}"


def check_built_program(word: str, arguments: list[str]) -> Iterator[str]:
    _, build, *rest = Path(word).parts
    if build not in PRESETS["configurePresets"] and not re.search(rf"build/{build}\b", BOOTSTRAP):
        yield f"no preset or bootstrap command makes build/{build}"
    if rest:
        program = ROOT.joinpath(*rest)
        folder = TARGETS.get(program.name)
        if OUTPUT_FOLDERS.get(folder, folder) != program.parent:
            yield f"no target builds {word}"
        else:
            own = [*folder.iterdir(), ROOT / "examples/support/options.hpp"]
            yield from missing_flags(program.name, arguments, sources(own))


def check_source(word: str, arguments: list[str]) -> Iterator[str]:
    name, _, extras = word.rstrip("]").partition("[")
    path = ROOT / name.removeprefix("scape/")  # Some commands run beside a clone of that name.
    if not path.exists():
        yield f"there is no {name}"
    elif extras:
        for extra in extras.split(","):
            if f"\n{extra} = [" not in read([path / "pyproject.toml"]):
                yield f"{name} has no extra {extra}"
    elif name == "cmake/bootstrap.sh":
        if not (arguments and re.search(rf"[1*]:{arguments[0]}[ )]", BOOTSTRAP)):
            yield f"bootstrap.sh has no command {arguments[:1]}"
    elif name == ".ci/run":
        script = read([path, *path.parent.glob("*.sh")])
        stages = ["all", *re.findall(r"^(\w+)\(\) {", script, re.M)]
        yield from (f".ci/run has no stage {stage}" for stage in arguments if stage not in stages)
    elif arguments and arguments[0].endswith(".py"):  # a launcher
        yield from check_source(arguments[0], arguments[1:])
    elif path.suffix == ".py":
        yield from missing_flags(name, arguments, read([path]))


def check_module(module: str, arguments: list[str]) -> Iterator[str]:
    main = ROOT.joinpath(*module.split("."), "__main__.py")
    if main.exists():
        passed_on = [ROOT / "examples/pytorch/train.py"] if "gpt" in arguments else []
        passed_on += [main.parent / "mpi/main.cpp"] if "mpi" in arguments else []
        yield from missing_flags(module, arguments, read([*main.parent.glob("*.py"), *passed_on]))
    elif (single := main.parent.with_suffix(".py")).exists():
        yield from missing_flags(module, arguments, read([single]))
    elif name := {"scape.check": "_check/arguments.py", "scape.export": "export.py"}.get(module):
        parser = ROOT / "examples/pytorch/src/scape" / name
        yield from missing_flags(module, arguments, read([parser]))
    elif module not in (*EXTERNAL_MODULES, "scape.run"):  # The launcher's flags are torchrun's.
        yield f"there is no module {module}"


def check_command(words: list[str]) -> Iterator[str]:
    for i, word in enumerate(words):
        word, previous, arguments = word.removeprefix("./"), words[:i], words[i + 1 :]
        if setting := re.match(r"(?:-D|.*cmake\.define\.)?(SCAPE_\w+)=(.*)", word):
            if not re.search(rf"\b{setting[1]}\b", SETTINGS):
                yield f"nothing reads {setting[1]}"
            if setting[1] == "SCAPE_GPU_TARGETS" and "cuda_bench" in setting[2]:
                yield from missing_targets(setting[2].split())
        elif word == "--preset" and words[0] in ("cmake", "ctest"):
            kind = "test" if words[0] == "ctest" else "build" if "--build" in words else "configure"
            if arguments[0] not in PRESETS[f"{kind}Presets"]:
                yield f"there is no {kind} preset {arguments[0]}"
        elif word == "--target" and words[0] == "cmake":
            yield from missing_targets(takewhile(lambda w: not w.startswith("-"), arguments))
        elif word == "-m" and previous and "python" in previous[-1]:
            yield from check_module(arguments[0], arguments[1:])
        elif word.startswith("build/") and not {"--out", "-o"} & set(previous[-1:]):
            yield from check_built_program(word, [] if "cmake" in previous else arguments)
        elif re.match(r"[\w.]+/", word) and (
            word.split("/")[0] in SOURCE_FOLDERS or word.endswith(SOURCE_SUFFIXES)
        ):
            yield from check_source(word, arguments)


def missing_targets(names: Iterable[str]) -> Iterator[str]:
    return (f"there is no target {name}" for name in names if name not in TARGETS)


def check_block(block: str) -> list[str]:
    syntax = subprocess.run(["sh", "-n"], input=block, text=True, capture_output=True)
    if syntax.returncode != 0:
        return [syntax.stderr.strip()]
    for folder in re.findall(r"-B +(build\S*)", block):  # of a user's own project
        block = re.sub(rf"(?<!\S){re.escape(folder)}", "own_build", block)
    return [problem for words in commands(block) for problem in check_command(words)]


def check_the_checks() -> Iterator[str]:
    """Each of these commands has one mistake."""
    for command in (
        "if true; then",
        "sh cmake/missing.sh",
        "python exmaples/pytorch/train.py",
        "sh cmake/bootstrap.sh tset",
        "bash .ci/run format missing",
        "cmake --preset missing",
        "ctest --preset bench",
        "cmake --preset bench -DSCAPE_MISSING=ON",
        "true && cmake --build build/bench --target bench_step missing",
        "cmake --build build/missing",
        "build/bench/bench/missing --flat",
        "mpirun -n 2 build/mpi/examples/train_gpt/train_gpt \\\n  --missing 1",
        "build/bench/bench/bench_step --benchmark_missing=1",
        "torchrun --nproc_per_node=2 examples/pytorch/train.py --missing",
        "python -m bench.missing",
        "python -m bench.convergence smoke --missing",
        "python -m bench.step --layers 2",
        "pip install './examples/pytorch[missing]'",
    ):
        if len(problems := check_block(command)) != 1:
            yield f"expected one problem in {command!r}, found {problems}"


def main() -> int:
    problems, count = list(check_the_checks()), 0
    for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("bench/**/*.md")]:
        text = read([page])
        for match in re.finditer(r"^ *```(?:sh|bash|shell)\n(.*?)^ *```", text, re.M | re.S):
            count += 1
            line = text.count("\n", 0, match.start()) + 1
            problems += [f"{page.relative_to(ROOT)}:{line}: {p}" for p in check_block(match[1])]
    print(*problems, f"{count} shell blocks checked", sep="\n")
    return 1 if problems or count == 0 else 0


if __name__ == "__main__":
    sys.exit(main())
