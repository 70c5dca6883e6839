#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Forwards to bench/step/mpi/run.sh.
exec sh "$(dirname "$0")/../step/mpi/run.sh" "$@"
