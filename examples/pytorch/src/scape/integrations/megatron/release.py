# SPDX-License-Identifier: Apache-2.0
"""Importing this raises ImportError unless the supported release of Megatron-Core is installed."""

import runpy
from importlib.util import find_spec
from pathlib import Path

from .._shared.pretraining import expect_release


def _version() -> str | None:
    """Returns the version of the importable Megatron-Core, often a checkout unknown to pip."""
    spec = find_spec("megatron") and find_spec("megatron.core")
    if spec is None or spec.origin is None:
        return None
    return str(runpy.run_path(str(Path(spec.origin).with_name("package_info.py")))["__version__"])


expect_release("megatron-core", "0.21", _version())
