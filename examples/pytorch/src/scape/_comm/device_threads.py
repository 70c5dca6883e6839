# SPDX-License-Identifier: Apache-2.0
"""Prepares scape's own threads for CUDA calls beside the trainer's."""

import torch

from .. import _core


def use_device(device: torch.device) -> None:
    """Call it on a thread of scape's before that thread touches `device`.

    A new thread's current device is GPU 0, on which every rank would open a context. And while the
    trainer captures a graph, CUDA forbids other threads to wait or allocate, unless they have
    relaxed their capture mode.
    """
    torch.cuda.set_device(device)
    _core.relax_capture_mode()
