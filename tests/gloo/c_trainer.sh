#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# c_trainer.sh <program>: two ranks with a folder each learn, and the second continues alone.
set -eu
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
"$1" 127.0.0.1:29515 0 2 "$work/0" >"$work/first" &
"$1" 127.0.0.1:29515 1 2 "$work/1" | tee "$work/second"
wait $!
cmp "$work/first" "$work/second"
grep -q '^step 400  loss .*e-0[5-9]$' "$work/first"
"$1" 127.0.0.1:29515 0 1 "$work/1" | tee "$work/alone"
grep -q '^step 200 ' "$work/alone"
