# SPDX-License-Identifier: Apache-2.0
"""All that relies on torch's internals. Look here first when a new torch breaks something."""
