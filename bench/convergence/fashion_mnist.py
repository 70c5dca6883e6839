# SPDX-License-Identifier: Apache-2.0
"""Reads Zalando Research's Fashion-MNIST (Xiao, Rasul and Vollgraf, 2017; MIT license)."""

from __future__ import annotations

import gzip

import torch
from torch import Tensor

from .corpus import installed

SIDE = 14  # half of the original resolution
PIXELS = SIDE * SIDE
CLASSES = 10


def read_idx(name: str, dimensions: int) -> Tensor:
    file = f"share/datasets/fashion-mnist/train-{name}-idx{dimensions}-ubyte.gz"
    content = gzip.decompress(installed(file, "dataset-fashion-mnist", "").read_bytes())
    return torch.frombuffer(bytearray(content), dtype=torch.uint8, offset=4 + 4 * dimensions)


def labelled_images() -> Tensor:
    """Each row has the pixels of a training image, in [-1, 1], and then its class."""
    images = read_idx("images", 3).view(-1, 2 * SIDE, 2 * SIDE).float()
    pixels = torch.nn.functional.avg_pool2d(images, 2).flatten(1) / 127.5 - 1
    return torch.column_stack([pixels, read_idx("labels", 1)])
