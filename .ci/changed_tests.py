#!/usr/bin/env python3
# SPDX-License-Identifier: Apache-2.0
"""Finds the tests that have changed: changed_tests.py paths|pytest <base revision>.

Reads the changed paths from standard input.
  paths   prints them with the C++ tests that include a changed header of cases. It leaves out
          deleted files, and pages and sources in which only prose has changed.
  pytest  prints the node IDs of the package's new and changed tests.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from lint_units import with_headers

SUITE_FILE = re.compile(
    r"tests/(pytorch|migrations|frameworks|megatron_core|torchft|torchtitan)/test_\w+\.py"
)
CODE_BLOCK = re.compile(r"^```(?:c|cpp|cmake|python|diff)\n.*?^```", re.MULTILINE | re.DOTALL)
# The first group is code that may contain "//": a raw string, a character or a string.
CPP_COMMENT = re.compile(r"""((?s:R"(\w*)\(.*?\)\2")|'\\?.'|"(?:\\.|[^"\\\n])*")|\s*//.*""")
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
WHOLE_FILE = "pytestmark"  # like this variable, a statement without a name applies to every test


def old_text(base: str, path: Path) -> str:
    """Empty for a new file."""
    command = ["git", "show", f"{base}:{path}"]
    old = subprocess.run(command, capture_output=True, check=False).stdout
    return old.decode("utf-8", "surrogateescape")


def names_used(node: ast.AST) -> set[str]:
    """Includes arguments and strings, which may name fixtures."""
    nodes = list(ast.walk(node))
    return {
        *(n.id for n in nodes if isinstance(n, ast.Name)),
        *(n.arg for n in nodes if isinstance(n, ast.arg)),
        *(n.value for n in nodes if isinstance(n, ast.Constant) and isinstance(n.value, str)),
    }


def bindings(text: str) -> Iterator[tuple[str, ast.stmt]]:
    """Each name of a module, with a statement that gives it its value."""
    tree = ast.parse(text)
    for node in tree.body[1 if ast.get_docstring(tree) else 0 :]:
        if isinstance(node, DEFINITIONS):
            autouse = any("autouse" in ast.dump(mark) for mark in node.decorator_list)
            yield WHOLE_FILE if autouse else node.name, node
        elif isinstance(node, (ast.Import, ast.ImportFrom)):
            for alias in node.names:
                alone = ast.ImportFrom(getattr(node, "module", None), [alias], 0)
                yield alias.asname or alias.name, alone
        elif isinstance(node, ast.Assign):
            yield from ((name, node) for target in node.targets for name in names_used(target))
        else:
            yield WHOLE_FILE, node


def changed_functions(old: str, new: str) -> list[str]:
    """The tests that differ, or that use a helper, fixture or constant of the file that does."""
    current = list(bindings(new))
    before = {(name, ast.dump(node)) for name, node in bindings(old)}
    changed = {name for name, _ in before ^ {(name, ast.dump(node)) for name, node in current}}
    while users := {name for name, node in current if names_used(node) & changed} - changed:
        changed |= users
    defined = (name for name, node in current if isinstance(node, DEFINITIONS))
    tests = (name for name in defined if name.startswith(("test", "Test")))
    return [name for name in tests if changed & {name, WHOLE_FILE}]


def node_ids(base: str, changed: list[Path]) -> Iterator[str]:
    for path in changed:
        if SUITE_FILE.fullmatch(str(path)):
            names = changed_functions(old_text(base, path), path.read_text("utf-8"))
            yield from (f"{path}::{name}" for name in names)


def code_of(suffix: str, text: str) -> str:
    """Removes comments and docstrings, or all of a page but its code blocks."""
    if suffix == ".md":
        return "".join(CODE_BLOCK.findall(text))
    if suffix in (".c", ".h", ".cpp", ".hpp", ".cu", ".cuh"):
        return re.sub(r"\n+", "\n", CPP_COMMENT.sub(lambda match: match[1] or "", text))
    if suffix != ".py":
        return text
    tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(node, (ast.Module, *DEFINITIONS)) and ast.get_docstring(node) is not None:
            del node.body[0]
    return ast.dump(tree)


def has_new_code(base: str, path: Path) -> bool:
    old, new = old_text(base, path), path.read_bytes().decode("utf-8", "surrogateescape")
    return code_of(path.suffix, old) != code_of(path.suffix, new)


def affected_paths(base: str, changed: list[Path]) -> Iterator[str]:
    changed = [path for path in changed if has_new_code(base, path)]
    yield from map(str, changed)
    headers = (path for path in changed if path.suffix in (".hpp", ".cuh"))
    cases = {path.resolve() for path in headers if b"TEST_CASE" in path.read_bytes()}
    for source in Path("tests").rglob("test_*.c*"):
        if source.suffix in (".cpp", ".cu") and with_headers(source.resolve()) & cases:
            yield str(source)


SAMPLE = """
from a import b
N = 1
def helper(): return N
def test_one(helper): pass
def test_two(): b()
"""
# Replacements in SAMPLE, with the tests that they select.
PLANTED = (
    ("import b", "import b, c  # a comment", ""),
    ("from a", "from z", "test_two"),
    ("N = 1", "N = 2", "test_one"),
    ("N = 1", "", "test_one"),
    ("def test_two", "@slow\ndef test_two", "test_two"),
    ("test_two", "test_new", "test_new"),
    ("N = 1", "N = 1\npytestmark = slow", "test_one test_two"),
    ("N = 1", "N = 1\n@fixture(autouse=True)\ndef f(): pass", "test_one test_two"),
)
# Pairs of sources, and whether their code is equal.
REWRITTEN = (
    (".hpp", "a;  // one\nb;", "a;\n  // two\nb;", True),
    (".hpp", 'f("//a");', 'f("//b");', False),
    (".hpp", """f('"', "//a");""", """f('"', "//b");""", False),
    (".py", 'def f():\n "One."\n g()', "def f():\n g()  # Two.", True),
    (".py", 'f("a")', 'f("b")', False),
)


def main() -> None:
    for old, new, tests in PLANTED:
        assert changed_functions(SAMPLE, SAMPLE.replace(old, new)) == tests.split(), new
    for suffix, old, new, equal in REWRITTEN:
        assert (code_of(suffix, old) == code_of(suffix, new)) == equal, new
    mode, base = sys.argv[1:]
    changed = [path for path in map(Path, sys.stdin.read().splitlines()) if path.is_file()]
    for line in sorted(set({"paths": affected_paths, "pytest": node_ids}[mode](base, changed))):
        print(line)


if __name__ == "__main__":
    main()
