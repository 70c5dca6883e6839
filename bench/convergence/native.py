# SPDX-License-Identifier: Apache-2.0
"""Builds the C++ programs against one version of the library's headers."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

from .files import ROOT, digest, read_tree, replacing

HERE = Path(__file__).resolve().parent
OUTPUTS = {
    "llama": "libllama.so",
    "ranks": "libranks.so",
    "ranks_bfloat16": "libranks_bfloat16.so",
    "train_gpt": "scape/examples/train_gpt/train_gpt",
}


class Library:
    """A snapshot of the headers, so that editing them does not affect a running benchmark."""

    def __init__(self, include: Path, cache: Path) -> None:
        self.headers = read_tree(include, "scape/**/*.hpp")
        if "scape/optim/make_optimizer.hpp" not in self.headers:
            raise ValueError(f"{include} is not scape's include directory")
        self.version = digest(self.headers)
        self.cache = cache.resolve()
        self.sources = {
            "llama": digest(read_tree(HERE, "llama_*pp")),
            **dict.fromkeys(("ranks", "ranks_bfloat16"), digest(read_tree(HERE, "ranks.cpp"))),
            "train_gpt": digest(
                read_tree(ROOT / "examples/train_gpt"), read_tree(ROOT / "examples/support")
            ),
        }

    def binary(self, target: str) -> Path:
        """Where build() puts a key of OUTPUTS."""
        headers = "any" if target == "llama" else self.version
        return self.cache / "bin" / f"{target}-{headers}-{self.sources[target]}"

    def build(self, targets: set[str], jobs: int) -> None:
        """Builds those that are not cached."""
        missing = sorted(target for target in targets if not self.binary(target).exists())
        if not missing:
            return
        print(f"building {' and '.join(missing)} with headers {self.version}", file=sys.stderr)
        tree = self.cache / f"cmake-{digest(str(HERE))}"
        tree.mkdir(parents=True, exist_ok=True)
        with (tree / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.write_headers(tree / "include")
            headers = f"-DSCAPE_HEADERS={tree}/include"
            log = cmake(f"-S{HERE}", f"-B{tree}", "-GNinja", "-DCMAKE_BUILD_TYPE=Release", headers)
            cmake("--build", str(tree), f"-j{jobs}", "--target", *missing, earlier_output=log)
            for target in missing:
                with replacing(self.binary(target)) as partial:
                    shutil.copy(tree / OUTPUTS[target], partial)

    def write_headers(self, folder: Path) -> None:
        """Touches only the files that differ, which keeps rebuilds incremental."""
        present = read_tree(folder)
        for name in present.keys() - self.headers.keys():
            (folder / name).unlink()
        for name, content in self.headers.items():
            if present.get(name) != content:
                with replacing(folder / name) as partial:
                    partial.write_bytes(content)


def cmake(*arguments: str, earlier_output: str = "") -> str:
    done = subprocess.run(["cmake", *arguments], capture_output=True, text=True, check=False)
    output = earlier_output + done.stdout + done.stderr
    if done.returncode != 0:
        raise RuntimeError(f"the build failed:\n{output}")
    return output
