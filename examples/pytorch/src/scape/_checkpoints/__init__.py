# SPDX-License-Identifier: Apache-2.0
"""Implements scape.Checkpoints and the export of a checkpoint's weights."""
