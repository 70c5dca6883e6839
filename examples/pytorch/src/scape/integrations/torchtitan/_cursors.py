# SPDX-License-Identifier: Apache-2.0
"""torchtitan keeps the cursor of a streamed data set as a pickle, which its loader unpickles."""

from __future__ import annotations

import pickletools
from collections import deque
from collections.abc import Mapping

_KEY = "hf"
_IMPORTS = {"GLOBAL", "STACK_GLOBAL", "INST", "EXT1", "EXT2", "EXT4"}


def can_run_code(state: object) -> bool:
    """Whether a cursor anywhere in `state` is more than plain data. Nothing is unpickled."""
    if not isinstance(state, Mapping):
        return isinstance(state, (list, tuple, deque)) and any(map(can_run_code, state))
    cursor = state.get(_KEY)
    opcodes = pickletools.genops(cursor) if isinstance(cursor, bytes) else ()
    return any(op.name in _IMPORTS for op, _, _ in opcodes) or can_run_code([*state.values()])
