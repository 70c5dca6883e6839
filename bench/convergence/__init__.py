# SPDX-License-Identifier: Apache-2.0
"""Validation loss and traffic of scape, dense training and peers: see docs/results/running.md."""
