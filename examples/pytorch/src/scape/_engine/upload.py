# SPDX-License-Identifier: Apache-2.0
"""Copies a step's small tables to the device without waiting for it."""

import torch

ASYNCHRONOUS_BYTES = 64_000  # CUDA may wait for the stream to copy more from pageable memory


def upload(data: bytearray, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns `data` as a vector on `device`. Long data goes through torch's cache of pinned
    memory. Short data does not, since the cache may wait for the device when it grows.
    """
    values = torch.frombuffer(data, dtype=dtype)
    if device.type == "cuda" and len(data) > ASYNCHRONOUS_BYTES:
        values = values.pin_memory()
    return values.to(device, non_blocking=True)
