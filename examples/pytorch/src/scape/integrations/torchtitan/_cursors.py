# SPDX-License-Identifier: Apache-2.0
"""Detects data loader states that could run code when they are loaded.

torchtitan stores the position (cursor) in a streamed data set as a pickle.
"""

import pickletools
from collections import deque
from collections.abc import Mapping

_KEY = "hf"
_IMPORTS = {"GLOBAL", "STACK_GLOBAL", "INST", "EXT1", "EXT2", "EXT4"}


def can_run_code(state: object) -> bool:
    """Whether any pickled cursor in `state` would import a name. Nothing is unpickled."""
    if not isinstance(state, Mapping):
        return isinstance(state, (list, tuple, deque)) and any(map(can_run_code, state))
    cursor = state.get(_KEY)
    opcodes = pickletools.genops(cursor) if isinstance(cursor, bytes) else ()
    return any(op.name in _IMPORTS for op, _, _ in opcodes) or can_run_code([*state.values()])
