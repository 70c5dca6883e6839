# SPDX-License-Identifier: Apache-2.0
"""Tests and benchmarks for a node with a GPU. See docs/testing.md."""
