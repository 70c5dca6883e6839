# SPDX-License-Identifier: Apache-2.0
"""Tells whether a group's messages travel on the GPU, over NCCL, or through the host."""

import torch
import torch.distributed as dist

HOST = torch.device("cpu")
TRANSPORTS = None, "host", "nccl"


def carrier(group: dist.ProcessGroup | None, device: torch.device) -> torch.device:
    """Returns the device in whose memory `group` moves the tensors of `device`."""
    uses_nccl = device.type == "cuda" and "cuda:nccl" in dist.get_backend_config(group)
    return device if uses_nccl else HOST


def is_staged(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Whether `device` is a GPU whose tensors `group` sends through the host."""
    return bool(carrier(group, device).type != device.type)


def check_transport(transport: object) -> None:
    if transport not in TRANSPORTS:
        raise ValueError(f"transport is {transport!r}, expected 'host', 'nccl' or None")


def expect_backend(
    group: dist.ProcessGroup | None, device: torch.device, transport: str | None = None
) -> None:
    """Raises RuntimeError if the group cannot exchange what the device has, or not by `transport`:
    at once, since ranks that have not chosen their GPU yet cannot tell each other."""
    backends, on_host = dist.get_backend_config(group), carrier(group, device) == HOST
    if on_host and (transport == "nccl" or "cpu:" not in backends):
        wanted = "transport='nccl' needs GPUs and NCCL" if transport == "nccl" else "CPUs need gloo"
        advice = f"make the optimizer after moving the model, and note that {wanted}"
        if device.type == "cuda" and transport == "nccl":
            advice = f"{wanted}, so use an NCCL group or transport='host'"
        raise RuntimeError(
            f"scape: the weights are on {device} and the process group has {backends}; {advice}"
        )
