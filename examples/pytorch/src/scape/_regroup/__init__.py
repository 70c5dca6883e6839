# SPDX-License-Identifier: Apache-2.0
"""Regrouping: decides which ranks continue and whose state they use, and transfers that state."""
