# SPDX-License-Identifier: Apache-2.0
"""Names parts of a step in torch.profiler's traces, and under emit_nvtx() in NVTX."""

from contextlib import AbstractContextManager, nullcontext

import torch

_UNNAMED = nullcontext()


def named(name: str) -> AbstractContextManager[object]:
    """Returns a range "scape::`name`". It costs next to nothing unless a profiler runs."""
    if not torch.autograd.profiler._is_profiler_enabled:
        return _UNNAMED
    profiled: AbstractContextManager[object] = torch.profiler.record_function(f"scape::{name}")
    return profiled
