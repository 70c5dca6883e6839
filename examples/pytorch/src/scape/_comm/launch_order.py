# SPDX-License-Identifier: Apache-2.0
"""Warns that NCCL_LAUNCH_ORDER_IMPLICIT defeats the delay.

The C++ header detail/comm/nccl/launch_order.hpp explains why.
"""

import os
import re
import warnings

import torch
import torch.distributed as dist

from .transport import HOST, carrier


def warn_under_delay(group: dist.ProcessGroup, device: torch.device) -> None:
    """Warns on rank 0 of `group`, which carries the delayed steps, if NCCL orders its kernels."""
    is_set = re.match(r"\s*[-+]?0*[1-9]", os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT", ""))
    if not is_set or carrier(group, device) == HOST or group.size() == 1 or group.rank() != 0:
        return
    if torch.cuda.nccl.version()[:2] >= (2, 26):
        warnings.warn(
            "scape: NCCL_LAUNCH_ORDER_IMPLICIT makes the collectives of all other process groups, "
            "such as FSDP2's, wait for the delayed step's transfers, which the delay then no "
            'longer hides. Unset it, or pass transport="host"',
            stacklevel=1,
        )
