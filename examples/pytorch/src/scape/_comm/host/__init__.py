# SPDX-License-Identifier: Apache-2.0
"""The host transport: gloo's connections, and the messages that travel over them."""
