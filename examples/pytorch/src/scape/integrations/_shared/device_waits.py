# SPDX-License-Identifier: Apache-2.0
"""Warns of a framework's settings that synchronize the device, and so wait for a delayed step."""

from __future__ import annotations

from ... import _host
from ...optimizer import SparseOptimizer

_HARMLESS_INTERVAL = 10  # A wait in every tenth step keeps most of what the delay saves.


def is_frequent(interval: int | None) -> bool:
    """Whether a wait every so many steps deserves a warning. None and 0 mean no wait."""
    return 0 < (interval or 0) < _HARMLESS_INTERVAL


def warn_of_device_wait(optimizer: SparseOptimizer, setting: str, remedy: str) -> None:
    """Warns once per optimizer and setting, if the optimizer has a delay and runs on a GPU."""
    if _host.has_delay(optimizer) and _host.device_of(optimizer).type == "cuda":
        _host.warn(
            optimizer,
            f"{setting} synchronizes the whole GPU, which waits for the delayed step, so delay=1 "
            f"hides less of the network's time, or none; {remedy}",
        )
