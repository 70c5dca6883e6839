# SPDX-License-Identifier: Apache-2.0
"""See forking.py."""

from forking import (  # noqa: F401
    Failure,
    Ranks,
    pytest_configure,
    pytest_generate_tests,
    pytest_terminal_summary,
    ranks,
)
