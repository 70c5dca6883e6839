#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The C++ step benchmark from the outside, on two ranks: its files, runs and refusals.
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


measure default
[ "$(cut -d , -f 4 default/network.csv | paste -s -d ,)" = 'run,dense fp32,dense bf16,SCAPE 10 %' ] ||
  fail 'the runs'

# A rank receives 1000 gradient values and 1000 weights of 4 bits, and a mask of over 500 bytes.
holds "$(column wire_bytes default/network.csv) > 1500"
holds "$(column wire_bytes default/network.csv) < 4000"

measure compute --compute 5
holds "$(column compute_ms default/network.csv) == 0"
holds "$(column compute_ms compute/network.csv) == 5"
holds "$(column step_ms compute/network.csv) > 5"

measure modes --buckets 0 4 --max-norm 1 --delay 0 1
[ "$(grep -c SCAPE modes/network.csv)" -eq 4 ] || fail 'a run for each combination'
[ "$(column run modes/network.csv)" = 'SCAPE 10 % delay=1 max_norm=1 buckets=4' ] ||
  fail 'the name of a delayed run'

refuse '--delay: 2 is not in' --delay 0,2
refuse 'has no comma' --link a,b

finish
