# SPDX-License-Identifier: Apache-2.0
"""Helpers that several framework integrations share."""
