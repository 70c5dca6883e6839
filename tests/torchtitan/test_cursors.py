# SPDX-License-Identifier: Apache-2.0
"""A peer's position in a streamed data set is a pickle, which must be plain data."""

import pickle
from fractions import Fraction

from scape.integrations.torchtitan._cursors import can_run_code


def test_a_cursor_that_imports_is_found():
    for protocol in 0, pickle.HIGHEST_PROTOCOL:
        for value, imports in ({"shard": [1, None]}, False), (Fraction(1), True):
            state = {3: {"parents": [{"hf": pickle.dumps(value, protocol)}]}}
            assert can_run_code(state) == imports
