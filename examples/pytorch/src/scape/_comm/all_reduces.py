# SPDX-License-Identifier: Apache-2.0
"""Dense all-reduces, started as DistributedDataParallel does, for `scape.check` to time."""

from collections.abc import Sequence

import torch
import torch.distributed as dist

from .communicator import Communicator


def sum_each_over(comm: Communicator, buckets: Sequence[torch.Tensor]) -> None:
    """All-reduces the buckets in place and concurrently, without scape's message checksums."""
    comm.wait(*(dist.all_reduce(bucket, group=comm.group, async_op=True) for bucket in buckets))
