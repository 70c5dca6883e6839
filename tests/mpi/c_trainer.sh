#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# c_trainer.sh <program> <launcher>...: a C example learns, and a second run continues half-way.
set -eu
program=$1
shift
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
"$@" "$program" "$work/checkpoints" | tee "$work/first"
"$@" "$program" "$work/checkpoints" | tee "$work/second"
grep -q '^step   0  loss .*e-01$' "$work/first"
grep -q '^step 400  loss .*e-0[5-9]$' "$work/first"
head -n 1 "$work/second" | grep -q '^step 200 '
[ "$(tail -n 1 "$work/first")" = "$(tail -n 1 "$work/second")" ]
