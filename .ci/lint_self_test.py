#!/usr/bin/env python3
# SPDX-License-Identifier: Apache-2.0
"""Plants findings, and checks that a unity unit reports the same ones as its files alone."""

from __future__ import annotations

import os
import re
import sys

from lint import ROOT, WORK, ClangTidy
from lint_units import Unit, plan_units

PROGRAM = """#include <cstddef>
#include <cstddef>

namespace {

int divide(int x, int unused) {
  int zero = 0;
  return x / zero;
}

}  // namespace

#ifdef __cplusplus
#ifdef __cplusplus
int BadName = 0;
#endif
#endif

namespace unused_alias = std;

int main() { return divide(1, 2); }
"""
SOURCES = {
    "a.cpp": PROGRAM,
    "b.cpp": PROGRAM,
    "c.cpp": "#include <cstddef>\n\nusing std::byte;\n",
    "d.cpp": "#include <cstddef>\n\nnamespace d {\nstd::byte* uses_byte = 0;\n}\n",
    "exempt.cpp": PROGRAM,
}
# Most of these look only at the main file.
PLANTED = {
    "clang-analyzer-core.DivideZero",
    "misc-unused-alias-decls",
    "misc-unused-parameters",
    "misc-unused-using-decls",
    "modernize-use-nullptr",
    "readability-duplicate-include",
    "readability-identifier-naming",
    "readability-redundant-preprocessor",
}


def findings(tidy: ClangTidy, units: list[list[str]]) -> set[tuple[str, str]]:
    messages = "".join(tidy.run(Unit(files, WORK))[1] for files in units)
    return set(re.findall(r"^\S*/(\w+\.cpp:\d+:\d+): error: .*\[([\w.-]+)", messages, re.MULTILINE))


def main() -> None:
    os.chdir(ROOT)
    folder = WORK / "planted"
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in SOURCES.items():
        (folder / name).write_text(text)
    files = [str(folder / name) for name in SOURCES]
    tidy = ClangTidy([file for file in files if "exempt" not in file])
    units = plan_units(files)
    alone, joined = findings(tidy, [[file] for file in files]), findings(tidy, units)
    if len(units) != 1:
        sys.exit(f"lint: expected one unit, not {units}")
    if missed := PLANTED - {check for _, check in alone}:
        sys.exit(f"lint: planted, but not found: {missed}")
    if alone != joined:
        sys.exit(f"lint: a unit loses {alone - joined} and adds {joined - alone}")
    print(f"lint: a unit and its files have the same {len(alone)} planted findings")


if __name__ == "__main__":
    main()
