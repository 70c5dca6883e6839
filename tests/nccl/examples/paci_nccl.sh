#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The example paci_nccl. Usage: paci_nccl.sh <paci_nccl> <paci_reference> <part>
#   4x2      4 stages x 2 replicas learn, keep the drift bound, and match the serial reference
#   small    bad flags are refused; other shapes and a flush match the reference; a NaN is skipped
#   failure  a rank that throws or hangs ends all others
set -u
program=$1 reference=$2 part=$3
# shellcheck source=../../support/program.sh
. "$(dirname "$0")/../../support/program.sh"

# These configure the CUDA emulator, and real GPUs ignore them.
export GPULESS_DEVICES=8 GPULESS_SCHEDULE=lazy GPULESS_RACECHECK=2 GPULESS_ERROR_EXITCODE=9
random=random:${SCAPE_TEST_SEED:-1}
width=12 rows=11 lr=0.02  # every kernel has a partial last block

# run <flags...>: sets $status. Skips the rest of the test if there are too few GPUs.
run() {
  timeout 240 "$program" --width $width --rows $rows --lr $lr "$@" > stdout 2> stderr
  status=$?
  if [ $status -eq 77 ] || grep -q 'GPUs, found' stderr; then
    echo "skipped from here on: $(cat stderr)"
    exit $((failures > 0 ? 1 : 77))
  fi
}

# train <drift of each stage> <flags...>: it succeeds, replicas agree, and each stage's measured
# drift and its bound are as given. The fixed order reaches the bound.
train() {
  drifts=$1
  shift
  run "$@"
  [ $status -eq 0 ] || fail "exit code $status: $*"
  found=$(awk '$5 == "identical" && $2 == $3 { printf "%s%s", separator, $2; separator = " " }' stdout)
  [ "$found" = "$drifts" ] || fail "expected identical replicas and the drifts $drifts: $*"
}

# matches_reference <drifts> <stages> <replicas> <window> <flush: 0|1>
matches_reference() {
  steps=6 flush=
  [ "$5" -eq 0 ] || flush=--flush
  train "$1" --stages "$2" --replicas "$3" --window "$4" ${flush:+"$flush"} --steps $steps --density 1
  "$reference" "$2" "$3" "$4" "$5" $steps $width $rows $lr > expected
  awk 'function near(a, b) { return a > 0.99999 * b && a < 1.00001 * b }
       NR == 1 { first = $3; last = $5; next }
       /^loss:/ { ok = near($3, first) && near($5, last) }
       END { exit !ok }' expected stdout || fail "expected $(cat expected): $*"
}

# ends_all <message> <flags...>: every rank is named on stderr, and the process ends by itself.
ends_all() {
  message=$1
  shift
  run --steps 100000 --fail-at 2 "$@"
  [ $status -eq 1 ] || fail "exit code $status: $*"
  grep -q "$message" stderr || fail "no '$message': $*"
  named=$(grep '^paci_nccl: stage' stderr | cut -d : -f 2 | sort -u | wc -l)
  [ "$named" -eq $((stages * replicas)) ] || fail "$named ranks are named: $*"
  if grep -q 'race:' stderr; then fail "a data race: $*"; fi
}

case $part in
  4x2)
    train '2 1 1 0' --stages 4 --replicas 2 --steps 10
    awk '/^loss:/ { ok = $5 < 0.5 * $3 } END { exit !ok }' stdout || fail 'the loss is not halved'
    mv stdout lazy
    GPULESS_SCHEDULE=$random
    train '2 1 1 0' --steps 10  # 4 x 2 is the default
    cmp lazy stdout || fail "the result depends on the timing ($random)"
    matches_reference '3 2 1 0' 4 2 1 0
    ;;
  small)
    refuse '--nonsense' --nonsense
    refuse '--stages' --stages 0
    refuse '--window' --window 0
    refuse '--steps' --steps 1
    refuse '--density' --density 0
    refuse '--timeout' --timeout nan
    refuse '--fail' --fail sometimes
    refuse '--fail-at requires --fail' --fail-at 1
    refuse 'not one of 8 micro-batches' --steps 4 --fail throw --fail-at 8
    GPULESS_DEVICES=0 CUDA_VISIBLE_DEVICES='' "$program" > stdout 2> stderr
    refused $? 77 'no GPU'
    matches_reference 0 1 1 2 0
    refuse 'need 2048 GPUs' --stages 1024 --replicas 2
    refuse 'not one of 1 ranks' --stages 1 --replicas 1 --fail throw --fail-rank 1
    refuse 'needs a second rank' --stages 1 --replicas 1 --fail hang
    matches_reference '1 0' 2 1 3 0
    matches_reference '0 0 0' 3 1 2 1
    train '1 0' --stages 2 --replicas 2 --steps 4 --fail nan --fail-rank 3 --fail-at 2
    [ "$(awk '/identical/ { printf "%s", $4 }' stdout)" = 01 ] || fail 'stage 1 must skip one step'
    ;;
  failure)
    run --steps 2
    [ $status -eq 0 ] || fail "exit code $status without a fault"
    read -r stages _ _ replicas _ < stdout
    if [ "$stages" -lt 2 ]; then
      echo 'skipped: 2 GPUs are needed'
      exit 77
    fi
    echo "$stages stages x $replicas replicas"
    for GPULESS_SCHEDULE in lazy "$random"; do
      # With this timeout, only the abort can end the others in time.
      ends_all 'stage 1 of replica 0: injected failure' --fail throw --fail-rank 1 --timeout 1000
      ends_all 'stage 1 of replica 0: does not respond' --fail hang --fail-rank 1 --timeout 5
      grep -q 'within 5000 ms' stderr || fail 'no rank reports the timeout'
      [ "$(grep -c 'does not respond' stderr)" -eq 1 ] || fail 'another rank did not end'
    done
    ;;
  *) fail "unknown part $part" ;;
esac
finish
