#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# c_trainer.sh <program> <launcher>...: the C example learns, and a second run continues half-way.
set -eu
program=$1
shift
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
"$@" "$program" "$work/checkpoints" | tee "$work/first"
"$@" "$program" "$work/checkpoints" | tee "$work/second"
grep -q '^step   0  loss .*e-01$' "$work/first"
grep -q '^step 400  loss .*e-0[5-9]$' "$work/first"
grep -q '^step 200 ' "$work/second"
[ "$(tail -n 1 "$work/first")" = "$(tail -n 1 "$work/second")" ]

# The manual quotes its lines.
root=$(dirname "$0")/../..
# shellcheck disable=SC2016 # the backquotes are Markdown's
sed -n '/^```c$/,/^```$/p' "$root/docs/cpp/trainer.md" | grep -v '^```\|^//' >"$work/quoted"
sed 's/^ *//' "$root/examples/cpp17_trainer/train.c" | grep -Fxf "$work/quoted" | diff - "$work/quoted"
