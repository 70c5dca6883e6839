# SPDX-License-Identifier: Apache-2.0
"""Finds the code blocks of the manual, for the tests that run them."""

import dataclasses
import re
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).parents[2]


@dataclasses.dataclass
class Block:
    page: Path
    line: int  # of the opening fence
    code: str

    def __str__(self):
        return f"{self.page.name}:{self.line}"

    @property
    def script(self):
        """The file name of a whole script, or None."""
        named = re.match(r"# (\w+\.py)\n", self.code)
        return named and named[1]

    def __call__(self, **names):
        """Runs the block with these globals, and returns them. Tracebacks point into the page."""
        names["__name__"] = "manual"
        exec(compile("\n" * self.line + self.code, self.page, "exec"), names)
        return SimpleNamespace(**names)


def manual_blocks(page, language):
    """`page` is absolute or relative to docs/, and `language` a regular expression. Of a diff, a
    block's code is the new side."""
    page = ROOT / "docs" / page
    text, blocks = page.read_text(encoding="utf-8"), []
    for match in re.finditer(rf"^```({language})\n(.*?)^```", text, re.M | re.S):
        code = re.sub(r"^(-.*|[+ ])", "", match[2], flags=re.M) if match[1] == "diff" else match[2]
        blocks.append(Block(page, text.count("\n", 0, match.start()) + 1, code))
    return blocks
