# SPDX-License-Identifier: Apache-2.0
"""The benchmark of one exchange over the host transport; see __main__.py."""
