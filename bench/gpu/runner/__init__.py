# SPDX-License-Identifier: Apache-2.0
"""Runs the parts of gpu-test and gpu-bench. It needs only Python's standard library."""
