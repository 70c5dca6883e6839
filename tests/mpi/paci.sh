#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# paci.sh <paci> <launcher> <count flag> <argument>...
# The example paci as four processes over MPI: with a flush the same as four threads, bit for bit;
# asynchronous, within its bounds.
set -u
program=$1 launcher=$2 count=$3
shift 3
. "$(dirname "$0")/../support/program.sh"
launch="$launcher $count 4 $*"

corpus > text
small="--corpus text --layers 2 --width 16 --heads 2 --steps 20 --density 0.1 --quiet"
small="$small --forward-ms 0 --backward-ms 0 --flush-window 4 --window 4"

for grid in '--stages 4 --replicas 1' '--stages 2 --replicas 2' \
  '--stages 2 --replicas 2 --optimizer 2nd-bilateral'; do
  "$program" $small $grid --out threads > stdout 2> stderr || fail "$grid: threads"
  $launch "$program" $small $grid --out mpi > stdout 2> stderr || fail "$grid: mpi"
  for comm in threads mpi; do
    grep -v ^paci $comm/summary.csv > flush.csv
    column weights_hash flush.csv > $comm.hash
  done
  grep -qx '[0-9a-f]\{16\}' mpi.hash && cmp threads.hash mpi.hash || fail "$grid: other weights"
  [ "$(column drift mpi/summary.csv)" -le 1 ] || fail "$grid: drift"
done

$launch "$program" $small --stages 3 --out out > stdout 2> stderr && fail '3 stages as 4 processes'
grep -q '^paci: 3 stages times 1 replicas are not 4 processes' stderr || fail 'no word of stages'

finish
