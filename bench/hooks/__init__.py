# SPDX-License-Identifier: Apache-2.0
"""The cost of overlap_backward's hooks. See __main__.py."""
