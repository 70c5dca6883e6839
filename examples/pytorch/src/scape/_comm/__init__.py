# SPDX-License-Identifier: Apache-2.0
"""Process groups and collectives. No other part of the package calls torch's collectives."""
