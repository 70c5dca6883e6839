# SPDX-License-Identifier: Apache-2.0
"""Quotes one error message within another, so that the result has a single "scape" prefix."""

import re

# Python's messages begin with "scape: " or "scape, rank 1: ". Those of the C++ core begin with
# "scape::operation: " or "scape::operation [rank 1 of 2]: ".
_PREFIX = re.compile(r"^scape(: |, |::.+?: )")


def without_prefix(error: object, rank: int | None = None) -> str:
    """Returns the text of `error` without scape's prefix. A leading "rank 1: " is kept, since it
    says where the error occurred, unless the caller's own message already names that `rank`.
    """
    text = _PREFIX.sub("", str(error))
    return text if rank is None else text.removeprefix(f"rank {rank}: ")
