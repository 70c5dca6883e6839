# SPDX-License-Identifier: Apache-2.0
"""The C++ optimizer, and the parameters that each instance of it trains."""
