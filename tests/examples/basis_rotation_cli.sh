#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The study basis_rotation from the outside: refusals, and short runs.
# Usage: basis_rotation_cli.sh <basis_rotation>
set -u
program=$1
. "$(dirname "$0")/../support/program.sh"

corpus > text
small="--width 16 --context 16 --batch 4 --steps 8 --lr 0.004"

refuse '--nonsense' --nonsense
refuse '--methods' --methods sgd
refuse '--lr: nan is not in' --lr nan
refuse 'not a multiple of --ranks 3' --ranks 3
refuse 'absent' --corpus absent

"$program" $small --corpus text --methods 1st-bilateral,adam --jobs 2 --ranks 2 --seeds 2 --seed 7 \
  --density 0.5 --wire float8 > stdout 2> stderr || fail "$(cat stderr)"
# Each method and seed runs on one rank, densely, and at the density.
[ "$(grep -c -E '^ *(1st-bilateral|adam) +[78] ' stdout)" -eq 12 ] || fail "the number of runs"
grep -q -E '^ *1st-bilateral +8 +0.004 +2 +0.5 +float8 ' stdout || fail "flags"
grep -q 'for 8 steps' stdout || fail "--steps"

tr 'a-z' 'A-Z' < text > capitals
skew="$small --methods muon --density 0.5 --skew"
"$program" $skew text,capitals > stdout 2> stderr || fail "--skew: $(cat stderr)"
[ "$(awk '$1 == "muon" { print $NF }' stdout | xargs)" = 'all mixed skewed' ] || fail "--skew: rows"
refuse 'a divisor of --ranks 4' $skew text,capitals,text
refuse 'absent' $skew text,absent
refuse 'excludes' $skew text,capitals --corpus text

finish
