#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# two_sites_gpu.sh <program>: the example's script, if its second rank finds a device.
set -eu
if "$1" 127.0.0.1 0 0 1 none 0 0 2>&1 | grep 'needs a GPU'; then exit 77; fi
export NCCL_SOCKET_IFNAME=lo
exec sh "$(dirname "$0")/../../../examples/two_sites/run.sh" "$1" 80 10 29530
