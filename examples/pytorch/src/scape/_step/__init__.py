# SPDX-License-Identifier: Apache-2.0
"""One step: from the gradients of the backward pass to new weights."""
