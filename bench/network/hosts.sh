#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Forwards to bench/step/hosts.sh.
exec sh "$(dirname "$0")/../step/hosts.sh" "$@"
