#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The C++ step benchmark from the outside, on two ranks: its files, and the flags of release 0.2a.
# Usage: network_cli.sh <absolute path of network> <mpirun> <its arguments>...
set -u
program=$1
shift
launch="$* -n 2"
# shellcheck source=tests/support/program.sh
. "$(dirname "$0")/support/program.sh"

# measure <folder> <arguments...>: the last line of network.csv is the run at 10 %.
measure() {
  out=$1
  shift
  $launch "$program" --parameters 20000 --density 0.1 --steps 3 --out "$out" "$@" \
    > stdout 2> stderr || fail "$*"
  grep -q '</html>' "$out/network.html" || fail "$*: network.html"
}

# holds <a condition for awk>
holds() { awk "BEGIN { exit !($1) }" || fail "not $1"; }

bytes() { column wire_bytes "$1/network.csv"; }

measure default
[ "$(cut -d , -f 4 default/network.csv | paste -s -d ,)" = 'run,dense fp32,dense bf16,SCAPE 10 %' ] ||
  fail 'the runs'

# A rank receives 1000 gradient values and 1000 weights, each with 2 bytes more than in bfloat16.
measure narrow --wire 2 --masks
measure wide --wire 4 --lag 3
holds "$(bytes default) < $(bytes narrow)"
holds "$(bytes wide) - $(bytes narrow) >= 3900 && $(bytes wide) - $(bytes narrow) <= 4100"

# A mask of 1000 in 10000 has over 500 bytes.
for lag in 0 1 3; do
  measure "unmasked$lag" --no-masks --lag $lag
  [ "$(column run "unmasked$lag/network.csv")" = 'SCAPE 10 % without mask gather' ] ||
    fail '--no-masks: the name'
  holds "$(bytes "unmasked$lag") + 500 < $(bytes default)"
done

measure shared --compute-share 0.5
holds "$(column compute_ms default/network.csv) == 0 && $(column compute_ms shared/network.csv) > 0"
holds "$(column step_ms shared/network.csv) > $(column compute_ms shared/network.csv)"

measure modes --buckets 0 4 --max-norm 1 --delay 0 1
[ "$(grep -c SCAPE modes/network.csv)" -eq 4 ] || fail 'a run for each combination'
[ "$(column run modes/network.csv)" = 'SCAPE 10 % delay=1 max_norm=1 buckets=4' ] ||
  fail 'the name of a delayed run'

refuse '3 is not one of 2, 4' --wire 3
refuse '9 is not in' --lag 9
refuse 'excludes' --compute 1 --compute-share 0.5
"$program" --help | grep -E -e '--(wire|lag|masks|no-masks|compute-share)' &&
  fail 'old flags in --help'

finish
