# SPDX-License-Identifier: Apache-2.0
"""These tests use the helpers of tests/pytorch, and fork their ranks as it does."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "pytorch"))

from forking import (  # noqa: E402, F401
    pytest_configure,
    pytest_generate_tests,
    pytest_terminal_summary,
    ranks,
)
