# SPDX-License-Identifier: Apache-2.0
"""The model's tensors: which of them an optimizer trains, and how ranks divide or share them."""
