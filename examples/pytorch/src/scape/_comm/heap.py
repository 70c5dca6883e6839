# SPDX-License-Identifier: Apache-2.0
"""Keeps the step's collectives from fragmenting the heap that holds the gradients."""

import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import TypeVar

Result = TypeVar("Result")


@cache
def _thread(process: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, "scape-collectives")


def off_main_heap(start: Callable[[], Result]) -> Result:
    """Calls `start`, which starts a collective on the CPU.

    torch's flight recorder keeps a few small blocks for each of the last 2000 collectives. With
    THP_MEM_ALLOC_ENABLE, tensors are aligned to pages, and those blocks land in the gaps between
    gradients. glibc then cannot reuse a freed gradient for one of the same size, and the process
    grows in every step. Another thread allocates from another heap."""
    aligned = os.environ.get("THP_MEM_ALLOC_ENABLE") == "1"
    if aligned and threading.current_thread() is threading.main_thread():
        return _thread(os.getpid()).submit(start).result()
    return start()
