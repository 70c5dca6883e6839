# SPDX-License-Identifier: Apache-2.0
"""Imports what released_names.txt lists, and checks the signatures of those modules."""

import functools
import importlib
from pathlib import Path

import released_signatures
import scape

# The suite that has a framework, and its packages.
NEEDS = {
    "frameworks": ("accelerate", "lightning", "transformers"),
    "megatron_core": ("megatron",),
    "torchtitan": ("torchft", "torchtitan"),
}
_FRAMEWORKS = ("accelerate", "lightning", "lightning_checkpoints", "prepared_optimizer", "trainer")
_SUITES = {
    **dict.fromkeys(_FRAMEWORKS, "frameworks"),
    "megatron": "megatron_core",
    "torchft": "torchtitan",
    "torchtitan": "torchtitan",
}


def check(suite):
    """The modules that need this suite's frameworks, or with None those that need none."""
    lines = Path(__file__).with_suffix(".txt").read_text().splitlines()
    own = [
        (path, names)
        for path, *names in map(str.split, lines)
        if path != "#" and _SUITES.get([*path.split("."), "", ""][2]) == suite
    ]
    assert own
    missing = []
    for path, names in own:
        module = importlib.import_module(path)
        assert functools.reduce(getattr, path.split(".")[1:], scape) is module
        missing += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    assert not missing, f"add them to _compat/aliases.py: {missing}"
    released_signatures.check({path for path, _ in own})
