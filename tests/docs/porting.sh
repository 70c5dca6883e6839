#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# porting.sh <source folder>: runs the g++ commands of docs/cpp/trainer.md as they are written.
set -eu
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
ln -s "$1/examples" "$1/include" .
awk -f "$1/tests/docs/blocks.awk" "$1/docs/cpp/trainer.md"
sh -eux trainer_4.sh | tee output
grep -q '^scape  loss 0\.000., 1 step skipped, 3\.8 %' output
