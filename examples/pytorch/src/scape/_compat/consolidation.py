# SPDX-License-Identifier: Apache-2.0
"""scape.integrations.consolidation of release 0.3."""

from __future__ import annotations

from typing import Any

from ..integrations._shared import saving
from ..optimizer import SparseOptimizer


def whole_state(optimizer: SparseOptimizer, writes: bool) -> dict[str, Any]:
    """Collective. Returns the state of all ranks where `writes` is true, and {} elsewhere."""
    saving.wait_for_all_ranks()
    return saving.whole_state(optimizer, writes)
