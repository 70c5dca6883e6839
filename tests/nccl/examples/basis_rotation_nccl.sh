#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The example basis_rotation_nccl: the weights are the host's, and the error falls. The GPULESS_
# variables choose an emulator's stream schedule and race check; GPUs ignore them.
# Usage: basis_rotation_nccl.sh <basis_rotation_nccl>
set -u
program=$1
# shellcheck source=../../support/program.sh
. "$(dirname "$0")/../../support/program.sh"
export GPULESS_RACECHECK=2 GPULESS_ERROR_EXITCODE=9

# train <stream schedule> <method>
train() {
  GPULESS_SCHEDULE=$1 "$program" --method "$2" --steps 8 > stdout 2> stderr
  status=$?
  if [ $status -eq 77 ]; then
    cat stdout
    exit 77
  fi
  [ $status -eq 0 ] || fail "exit code $status: $*"
  grep -q 'bitwise identical' stdout || fail "no comparison: $*"
  awk '/^mean squared error/ { fell = $6 < 0.9 * $4 } END { exit !fell }' stdout ||
    fail "the error does not fall: $*"
}

train lazy 2nd-bilateral
train random:1 1st-unilateral
refuse '--method' --method sgd

finish
