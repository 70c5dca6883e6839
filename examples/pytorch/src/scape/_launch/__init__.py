# SPDX-License-Identifier: Apache-2.0
"""The launcher, `python -m scape.run`.

A job runs in attempts. For each, all nodes meet at node 0's hub, get a new store, and start their
workers with torch's elastic agent. torchrun's own store would listen on all interfaces, admit
anyone, and keep the addresses of earlier attempts.
"""
