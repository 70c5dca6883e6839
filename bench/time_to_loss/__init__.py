# SPDX-License-Identifier: Apache-2.0
"""Time to a validation loss over slow, long links: docs/results/time_to_loss.md."""
