#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# `train_gpt --device cuda` gives the losses of release 0.2a, from the start and from checkpoints.
# Usage: train_gpt_cuda.sh <train_gpt>
set -u
program=$1
fixture=$(cd "$(dirname "$0")/../../fixtures/c2d1980/train_gpt" && pwd)
# shellcheck source=../../support/program.sh
. "$(dirname "$0")/../../support/program.sh"
corpus > text

# train <folder> <argument>...
train() {
  out=$1
  shift
  "$program" --device cuda --corpus text --ranks 2 --batch 2 --layers 1 --width 4 --heads 2 \
    --context 8 --lr 0.02 --optimizer scape-adams --steps 100 --quiet --out "$out" "$@" \
    > stdout 2> stderr && return
  if grep -q 'the number of CUDA devices' stderr; then
    echo 'skipped: 2 GPUs are needed'
    exit 77
  fi
  fail "$out"
}

# same_losses <folder> <steps> <tolerance for these>: later, masks may differ after a near tie.
same_losses() {
  paste -d, "$fixture/losses.csv" "$1/scape-adams-10-seed1.csv" |
    awk -F, -v steps="$2" -v close_by="$3" '
      NR > 1 { bad += ($2 - $4) ^ 2 > ($1 <= steps ? close_by : 0.2) ^ 2 }
      END { exit bad || NR != 101 }' || fail "the losses of $1"
}

train whole
same_losses whole 10 1e-4
cp whole/summary.csv finished.csv
train whole --resume
cmp -s whole/summary.csv finished.csv || fail 'other weights after loading'

mkdir old
cp "$fixture"/*.checkpoint old
train old --resume
same_losses old 45 1e-4

train fp16 --wire fp16
same_losses fp16 10 0.005
cmp -s fp16/summary.csv finished.csv && fail '--wire fp16 has no effect'

finish
