#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The example paci from the outside: refusals and results.
# Usage: paci_cli.sh <paci> <ON, if built with MPI>
set -u
program=$1
. "$(dirname "$0")/../support/program.sh"

corpus > text
quick="--quick --corpus text"

refuse '--nonsense' $quick --nonsense --out out
refuse '--stages is 9' --corpus text --stages 9 --out out
refuse '--replicas' $quick --replicas 0 --out out
refuse 'not a multiple of the window 3' $quick --window 3 --out out
refuse '--lr: nan is not in' $quick --lr nan --out out
refuse 'absent' $quick --corpus absent --out out
[ "$2" = ON ] || refuse '--comm mpi: ' $quick --comm mpi --out out

"$program" $quick --replicas 2 --density 0.1 --seeds 2 --out all > stdout 2> stderr ||
  fail "compare: $(cat stderr)"
grep -q '^10/10 ' stderr || fail "compare: no progress"
grep -q 'paci-8' stdout || fail "compare: no table"
[ "$(wc -l < all/summary.csv)" -eq 11 ] || fail "compare: summary.csv"
[ "$(column drift all/summary.csv)" -le 1 ] || fail "compare: drift"
grep -q '</html>' all/report.html || fail "compare: report.html"
grep -q -E 'nan|(src|href)=' all/report.html && fail "compare: report.html has nan or links"

# A flush is deterministic, so each flag shows in the weights.
flush="$quick --schedule flush --flush-window 8 --quiet"
rotated='--optimizer 2nd-bilateral'
if [ "${SCAPE_TEST_ALL:-1}" = 1 ]; then
  for flag in '' '--seed 5' '--warmup 0.5' '--beta1 0.8' '--beta2 0.9' '--weight-decay 0' '--clip 0.01' \
    '--optimizer muon' "$rotated" "$rotated --interval 3" "$rotated --budget stage-aware" \
    "$rotated --clip 0.01" "$rotated --weight-decay 0" '--damping 2'; do
    "$program" $flush $flag --out flag > stdout 2> stderr || fail "$flag"
    grep -q flush-8 stdout || fail "$flag: no table"
    column weights_hash flag/summary.csv >> hashes
  done
  [ "$(sort -u hashes | wc -l)" -eq 14 ] || fail "a flag has no effect"
fi
"$program" $flush --target 0.001 --slower 2,3 --out flag > stdout 2> stderr || fail "--target"
[ "$(wc -l < flag/summary.csv)" -eq 2 ] || fail "--schedule"
[ -z "$(column seconds_to_target flag/summary.csv)" ] || fail "--target was reached"
"$program" $flush --target 100 --out flag > stdout 2> stderr || fail "--target 100"
[ "$(column steps_to_target flag/summary.csv)" = 4 ] || fail "steps to the first mean of 4 steps"
refuse 'needs a rotated Adam' $quick --interval 5 --out out
refuse 'needs --optimizer adamw' $quick --damping 8 --optimizer muon --out out
refuse 'more factors' $quick --slower 1,1,1,1,1 --out out

# A pass lasts at least as long as its flag says.
"$program" --corpus text --stages 1 --layers 1 --steps 1 --batch 1 --schedule async \
  --forward-ms 200 --backward-ms 0 --out slow > stdout 2> stderr || fail "--forward-ms"
column seconds slow/summary.csv | awk '{ exit $1 < 0.2 }' || fail "a pass of less than 200 ms"

finish
