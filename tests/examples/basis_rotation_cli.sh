#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The study basis_rotation from the outside: refusals, and a quick run of everything.
# Usage: basis_rotation_cli.sh <basis_rotation>
set -u
program=$1
. "$(dirname "$0")/../support/program.sh"

corpus > text
quick="--quick --corpus text"

refuse '--nonsense' $quick --nonsense --out out
refuse '--stages 33' --stages 1,33 --corpus text --out out
refuse '--methods' $quick --methods sgd --out out
refuse '--lr: nan is not in' $quick --lr nan --out out
refuse 'not a multiple of --ranks 3' $quick --ranks 3 --out out
refuse 'needs sync among' $quick --parts delay --density 0.5 --out out
refuse '--clip needs delay' $quick --parts sync --clip 1 --out out
refuse 'excludes' $quick --lr 0.01 --lr-search 0.01 --out out
refuse '3 rates for 2 numbers' $quick --lr-search 0.1,0.2,0.3 --out out
refuse '--horizon 5 is not beyond' $quick --horizon 5 --out out
refuse 'absent' --quick --corpus absent --out out

"$program" $quick --out all > stdout 2> stderr || fail "quick: $(cat stderr)"
grep -q 'Steps to a validation loss' stdout || fail "quick: no table of steps"
grep -q 'distributed in' stdout || fail "quick: no table of refreshes"
grep -q '^30/30 ' stderr || fail "quick: no progress"
# 8 methods with 2 numbers of stages and without stashing, and 6 budgets, with 2 seeds.
[ "$(wc -l < all/runs.csv)" -eq $((1 + 2 * (24 + 6))) ] || fail "quick: runs.csv"
grep -q '</html>' all/report.html || fail "quick: report.html"
grep -q -E 'nan|(src|href)=' all/report.html && fail "quick: report.html has nan or links"

"$program" $quick --methods adam,nadam --jobs 2 --quiet --out two > stdout 2> stderr || fail "two methods"
[ -s stderr ] && fail "two methods: not quiet"
grep -v -E '^(1st|2nd|adam-|muon)' all/runs.csv | cmp -s - two/runs.csv || fail "two methods: other results"
grep -q 'at the edge' stdout || fail "two rates, and none at the edge"

delays() { # <output folder> <option>...
  "$program" $quick --parts delay --methods adam,nadam --out "$@" > stdout 2> stderr ||
    fail "$*: $(cat stderr)"
}
delays plain
for option in '--beta2 0.5' '--weight-decay 1' '--clip 0.01' '--horizon 10'; do
  delays changed $option
  [ "$(grep -c -F -x -f plain/runs.csv changed/runs.csv)" -eq 1 ] || fail "$option misses a run"
done
delays search --lr-search 0.008,0.003
[ "$(grep -c 'inside$' stdout)" -eq 4 ] || fail "--lr-search ends at an edge"
grep -q '^adam,8,yes,uniform,10,0.0015,1,0,' search/losses.csv || fail "--lr-search: losses.csv"

# 3 methods with 2 seeds: on one rank, dense, and at 2 densities.
[ "$(wc -l < all/sync.csv)" -eq $((1 + 3 * 2 * 4)) ] || fail "quick: sync.csv"
"$program" $quick --parts sync --methods 1st-bilateral --ranks 2 --sync-steps 8 --sync-lr 0.004 \
  --density 0.5 --wire float8 --out sync > stdout 2> stderr || fail "sync"
grep -q '^1st-bilateral,2,0.004,2,0.5,float8,' sync/sync.csv || fail "sync: flags"
grep -q 'for 8 steps' stdout || fail "--sync-steps"
[ -e sync/runs.csv ] && fail "--parts sync ran the delays"
"$program" $quick --parts stashing --methods adam --out part > stdout 2> stderr || fail "--parts"
[ "$(wc -l < part/runs.csv)" -eq 3 ] || fail "--parts stashing"

# Two kinds of text: one rank, then mixed and skewed data, for each of 2 seeds.
tr 'a-z' 'A-Z' < text > capitals
skew="--quick --parts sync --methods muon --sync-steps 8 --density 0.5"
"$program" $skew --skew text,capitals --out skew > stdout 2> stderr || fail "--skew: $(cat stderr)"
[ "$(cut -d, -f11 skew/sync.csv | xargs)" = 'data all mixed skewed all mixed skewed' ] ||
  fail "--skew: sync.csv"
refuse 'a divisor of --ranks 4' $skew --skew text,capitals,text --out out
refuse 'absent' $skew --skew text,absent --out out
refuse 'excludes' $skew --skew text,capitals --corpus text --out out
refuse 'needs sync among' --quick --parts delay --skew text,capitals --out out

# The intervals of refreshes, and the seed.
"$program" $quick --methods 2nd-bilateral --interval 4 --budget-interval 10 --seed 7 --warmup 2 \
  --validate-every 5 --out refreshes > stdout 2> stderr || fail "refreshes"
grep -q '^2nd-bilateral,1,yes,uniform,4,[^,]*,7,' refreshes/runs.csv || fail "--interval, --seed"
grep -q '^2nd-bilateral,8,yes,inverse,10,[^,]*,8,' refreshes/runs.csv || fail "--budget-interval"
grep -q 'inverse' stdout || fail "refreshes: no table of refreshes"

finish
