# SPDX-License-Identifier: Apache-2.0
"""The times of all features through each interface; see __main__.py."""
