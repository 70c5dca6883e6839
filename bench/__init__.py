# SPDX-License-Identifier: Apache-2.0
"""The Python benchmarks, which run as `python -m bench.<name>` from the root of the repository."""
