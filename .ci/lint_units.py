# SPDX-License-Identifier: Apache-2.0
"""Joins C++ files into unity units, so that clang-tidy parses and checks their headers once.

A unit holds the text of its files. With #include they would not be the main file, which is all
that the static analyzer and several checks look at. Which files fit together is a guess from their
text: lint.py takes a unit apart if it does not compile.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from functools import cache
from itertools import accumulate
from pathlib import Path

INCLUDE_FOLDERS = (
    "include",
    "tests",
    "examples",
    "bench",
    "bench/primitives",
    "bench/primitives/cuda",
)
QUOTED_INCLUDE = re.compile(r'^#include "(.*?)"', re.MULTILINE)
ANY_INCLUDE = re.compile(r'^#include ["<](.*?)[">]', re.MULTILINE)
HEADER_INCLUDE = re.compile(r'^#include (?!".*\.inc")', re.MULTILINE)
# The blank line before the first code and its comment.
END_OF_INCLUDES = re.compile(r"^(?=\n(?://.*\n)*[\w\[])", re.MULTILINE)
# clang-format starts declarations at namespace scope, and only those, in the first column.
NAMESPACE = re.compile(r"^namespace ([\w:]+) \{", re.MULTILINE)
DECLARATION = re.compile(
    r"^(?!namespace |using namespace |template <|requires|static_assert|[A-Z_]+\()"
    r"(?:(?:struct|class|enum class|enum) (\w+)|[\w\[].*?(?<![\w:])(\w+)(?:[({;\[]| =))",
    re.MULTILINE,
)
USING_DECLARATION = re.compile(r"^using [\w:]+::\w+(?:,\s+[\w:]+)*;", re.MULTILINE)
COMMENT_OR_STRING = re.compile(r'//.*|"(?:\\.|[^"\\\n])*"')
# A macro that precedes an #include may configure that header, so its file stays alone.
MACRO_FOR_HEADER = re.compile(r"^#(?:define|undef) .*^#include", re.MULTILINE | re.DOTALL)
# So does one that replaces operator new: no namespace can hold that, and it would serve all files.
GLOBAL_NEW = re.compile(r"^[\w\[].*\boperator new\(", re.MULTILINE)


@cache
def text_of(file: Path) -> str:
    return file.read_text()


def find_header(name: str, includer: Path) -> Path | None:
    paths = (Path(folder, name) for folder in (includer.parent, *INCLUDE_FOLDERS))
    return next((path.resolve() for path in paths if path.is_file()), None)


@cache
def with_headers(file: Path) -> frozenset[Path]:
    """The file and what it includes with quotes, which leaves out the library."""
    headers = (find_header(name, file) for name in QUOTED_INCLUDE.findall(text_of(file)))
    return frozenset({file}).union(*(with_headers(header) for header in headers if header))


@cache
def included_by(file: Path) -> frozenset[Path]:
    """The project's headers that the file names itself."""
    headers = (find_header(name, file) for name in ANY_INCLUDE.findall(text_of(file)))
    return frozenset(header for header in headers if header)


def nearest_includer(header: str, files: list[str], preferred: list[str]) -> str | None:
    """A source among `files` that includes the header: a preferred one, or else the nearest."""
    rest = {f: Path(f).resolve() for f in files if f.endswith((".hpp", ".cuh", ".cpp", ".cu"))}
    reached, sources = {Path(header).resolve()}, []
    while layer := [file for file, path in rest.items() if included_by(path) & reached]:
        reached = {rest.pop(file) for file in layer}
        sources += [file for file in layer if file.endswith((".cpp", ".cu"))]
    return min(sources, key=lambda source: source not in preferred, default=None)


def outermost(files: list[str]) -> list[str]:
    """Those that none of the others includes."""
    paths = [Path(file).resolve() for file in files]
    inner = {header for path in paths for header in with_headers(path) - {path}}
    return [file for file, path in zip(files, paths) if path not in inner]


def start_of_program(file: Path) -> int | None:
    """Where the code of a source begins, if a namespace of its own can enclose all of it."""
    text = text_of(file)
    code = END_OF_INCLUDES.search(text)
    if not code or file.suffix not in (".cpp", ".cu") or NAMESPACE.search(text):
        return None
    head = text[: code.start()]
    if HEADER_INCLUDE.search(text, code.start()) or head.count("\n#if") != head.count("\n#endif"):
        return None
    return code.start()


@cache
def names_in(file: Path) -> tuple[str, frozenset[str]]:
    """The file's namespace, and the names that it declares there."""
    if start_of_program(file) is not None:
        return "", frozenset()
    namespace = NAMESPACE.search(text_of(file))
    names = frozenset(first or second for first, second in DECLARATION.findall(text_of(file)))
    return f"{namespace[1]}::" if namespace else "", names


def share_a_name(a: Path, b: Path) -> bool:
    (outer, first), (inner, second) = sorted((names_in(a), names_in(b)))
    shared = first & second
    return "main" in shared or (bool(shared) and inner.startswith(outer))  # main is always global


@cache
def replaces_new(file: Path) -> bool:
    """The analyzer would pair the replaced operator delete with another program's operator new."""
    return any(GLOBAL_NEW.search(text_of(each)) for each in with_headers(file))


def may_clash(a: Path, b: Path) -> bool:
    of_a, of_b = with_headers(a), with_headers(b)
    if a in of_b or b in of_a or replaces_new(a) != replaces_new(b):
        return True
    return any(share_a_name(x, y) for x in of_a - of_b for y in of_b - of_a)


def must_be_alone(file: Path) -> bool:
    if file.suffix == ".c":  # C has no namespaces that could keep two files apart.
        return True
    return any(pattern.search(text_of(file)) for pattern in (MACRO_FOR_HEADER, GLOBAL_NEW))


def may_have_unused_using(file: Path) -> bool:
    """Such a file must end its unit: clang-tidy would count a later file's use of the name."""
    code = COMMENT_OR_STRING.sub("", text_of(file))
    names = re.findall(r"(\w+)[,;]", " ".join(USING_DECLARATION.findall(code)))
    return any(not re.search(rf"(?<![\w:.]){name}\b", code) for name in names)


def plan_units(files: list[str]) -> list[list[str]]:
    """Divides files that take the same flags into few units."""
    paths = {file: Path(file).resolve() for file in files}
    alone = [file for file in files if must_be_alone(paths[file])]
    last = {file for file in files if may_have_unused_using(paths[file])}
    units: list[list[str]] = []
    for file in sorted(set(files) - set(alone), key=lambda file: (file in last, file)):
        for unit in units:
            if unit[-1] not in last and not any(may_clash(paths[file], paths[x]) for x in unit):
                unit.append(file)
                break
        else:
            units.append([file])
    return units + [[file] for file in alone]


def text_in_unit(file: Path, number: int) -> str:
    """Keeps the file's line numbers."""
    text = text_of(file)
    if (start := start_of_program(file)) is not None:
        text = f"{text[:start]}namespace file_{number} {{{text[start:]}}}\n"
    text = QUOTED_INCLUDE.sub(lambda m: f'#include "{find_header(m[1], file) or m[1]}"', text)
    return f"{text}#undef SCAPE_END_OF_FILE\n"  # readability-duplicate-include starts anew here


class Unit:
    """Writes a unit into `folder`. A single file is its own unit."""

    def __init__(self, files: list[str], folder: Path) -> None:
        texts = [text_in_unit(Path(file).resolve(), i) for i, file in enumerate(files)]
        self.files, self.path = files, Path(files[0])
        self.starts = [0, *accumulate(text.count("\n") for text in texts)]
        if len(files) > 1:
            # It keeps the extension, since some checks are for headers only.
            self.path = folder / f"{len(files)}_from_{files[0].replace('/', '_')}"
            self.path.write_text("".join(texts))

    def lines_of(self, files: list[str]) -> list[list[int]]:
        """The first and last line in the unit, for those of `files` that it holds."""
        ranges = zip(self.files, self.starts, self.starts[1:])
        return [[start + 1, end] for file, start, end in ranges if file in files]

    def locate(self, messages: str) -> str:
        """Replaces the unit's lines in `messages` by those of its files."""

        def origin(match: re.Match[str]) -> str:
            index = bisect_right(self.starts, int(match[1]) - 1) - 1
            return f"{self.files[index]}:{int(match[1]) - self.starts[index]}"

        return re.sub(rf"\S*{re.escape(str(self.path))}:(\d+)", origin, messages)
