# SPDX-License-Identifier: Apache-2.0
"""Watches what a script does to weights, gradients and settings, and finds what would do harm."""
