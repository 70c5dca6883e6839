#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# Runs the benchmark of all features at a tiny size. The times mean nothing.
# Usage: features_cli.sh <a python with scape> <the folder of libfeatures_*.so>, as absolute paths
set -u
program=$1 libraries=$2
root=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=tests/support/program.sh
. "$root/tests/support/program.sh"

PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH} "$program" -m bench.features --libraries "$libraries" \
  --cases base tensors --parameters 20000 --tensors 4 --rounds 1 --steps 1 > stdout 2> stderr ||
  fail 'the benchmark'

# has_row <feature> <interface> <cases>
has_row() {
  grep -q -E "^$1, $2( +[0-9]+/-?[0-9]+){$3}$" stdout || fail "no row for $1 through $2"
}
for interface in 'C\+\+' C PyTorch peer; do
  for feature in start step save load regroup; do has_row "$feature" "$interface" 2; done
done
for interface in PyTorch peer; do
  for feature in pause export; do has_row "$feature" "$interface" 2; done
done
has_row check scape.check 1

finish
