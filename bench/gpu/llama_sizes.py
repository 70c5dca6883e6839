# SPDX-License-Identifier: Apache-2.0
"""The sizes of the Llamas that train on a GPU. Reading them needs no torch."""

from __future__ import annotations

from typing import NamedTuple


class Size(NamedTuple):
    layers: int
    width: int
    mlp_width: int
    head_width: int = 64
    vocabulary: int = 49_152
    context: int = 1024

    @property
    def parameters(self) -> int:
        layer = self.width * (4 * self.width + 3 * self.mlp_width + 2)
        return self.layers * layer + self.width * (self.vocabulary + 1)


SIZES = {
    "tiny": Size(1, 32, 64, head_width=16, vocabulary=320, context=16),
    "small": Size(2, 256, 704, vocabulary=4096, context=128),
    "123m": Size(12, 768, 2048),
    "wide": Size(2, 4096, 11_008, head_width=128),
    "1b": Size(16, 2048, 8192),
}
