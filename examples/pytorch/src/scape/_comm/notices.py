# SPDX-License-Identifier: Apache-2.0
"""Tells the user of events that are no cause for a warning."""

import logging
import sys

log = logging.getLogger("scape")


def announce(text: str) -> None:
    """Logs `text` as INFO. Python hides that level by default, so the text goes to stderr instead
    unless the script shows such records or has set the level of the logger "scape"."""
    if log.level != logging.NOTSET or (log.isEnabledFor(logging.INFO) and log.hasHandlers()):
        log.info("scape: %s", text)
    elif sys.stderr is not None:
        print(f"scape: {text}", file=sys.stderr, flush=True)
