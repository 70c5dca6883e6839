# SPDX-License-Identifier: Apache-2.0
"""Dense all-reduces as DistributedDataParallel starts them, for the check to time."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from .communicator import Communicator


def sum_each_over(comm: Communicator, buckets: Sequence[torch.Tensor]) -> None:
    """Sums in place, with all in flight together and without seals."""
    comm.wait(*(dist.all_reduce(bucket, group=comm.group, async_op=True) for bucket in buckets))
