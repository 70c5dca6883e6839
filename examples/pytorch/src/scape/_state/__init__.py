# SPDX-License-Identifier: Apache-2.0
"""Saving and loading an optimizer's state."""
