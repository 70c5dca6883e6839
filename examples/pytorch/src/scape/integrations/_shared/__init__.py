# SPDX-License-Identifier: Apache-2.0
"""What several integrations share."""
