# SPDX-License-Identifier: Apache-2.0
"""Reads the table of docs/combinations.md, for each suite's test_combinations.py."""

import re
from typing import NamedTuple

from manual_blocks import ROOT

# A test reads the rows of each of these.
SCOPES = {"C++", "PyTorch", "Trainer", "Accelerate", "Lightning", "Megatron", "torchtitan"}


class Refusal(NamedTuple):
    option: str
    relation: str  # "with", "without", "for" or "always"
    other: str

    def __str__(self):
        return " ".join(self).strip()


def refusals(scope):
    """One for each pair of entries in the scope's rows, without backticks."""
    text = (ROOT / "docs" / "combinations.md").read_text(encoding="utf-8").replace("`", "")
    found = []
    for row in re.findall(r"^\|(.*)\|", text, re.M)[2:]:
        scopes, options, condition, reason = map(str.strip, row.split("|"))
        assert reason and SCOPES.issuperset(scopes.split(", ")), row
        relation, _, others = condition.partition(" ")
        if scope in scopes.split(", "):
            found += [
                Refusal(option, relation, other)
                for option in options.split(", ")
                for other in others.split(", ")
            ]
    return found


def expect_a_case_per_row(scope, cases):
    unmatched = {*map(str, refusals(scope))} ^ {*cases}
    assert not unmatched, f"in only one of docs/combinations.md and the test: {sorted(unmatched)}"
