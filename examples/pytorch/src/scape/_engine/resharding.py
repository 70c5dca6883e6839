# SPDX-License-Identifier: Apache-2.0
"""What saved states need of the C++ library, besides an engine. cpp/reshard.cpp defines it."""

from .._core import Hash, ReshardPlan, Route, hash_blocks, read_header, write_header

__all__ = ["Hash", "ReshardPlan", "Route", "hash_blocks", "read_header", "write_header"]
