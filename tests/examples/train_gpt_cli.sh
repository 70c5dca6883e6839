#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The example train_gpt from the outside: refusals, results, interruption and resuming.
# Usage: train_gpt_cli.sh <train_gpt> <ON, if built with MPI>
set -u
program=$1
fixture=$(cd "$(dirname "$0")/../fixtures/c2d1980/train_gpt" && pwd)
. "$(dirname "$0")/../support/program.sh"

corpus > text
small="--corpus text --ranks 3 --batch 2 --layers 1 --width 16 --heads 2 --context 16 --quiet"
sparse="$small --optimizer scape-adams --density 0.1"

refuse '--nonsense' $small --nonsense
refuse '--steps' $small --steps many --out out
refuse '--ranks: 0 is not in' $small --ranks 0 --out out
refuse '--heads 3 does not divide' $small --heads 3 --out out
refuse '--density: nan is not in' $sparse --density nan --out out
refuse '--optimizer' $small --optimizer sgd --out out
refuse '--wire' $small --wire int8 --out out
[ "$2" = ON ] || refuse '--comm mpi: ' $small --comm mpi --out out
refuse '--density' $small --density 0.5 --out out
refuse '--buckets' $sparse --residual bfloat16 --out out
refuse '--buckets' $sparse --micro-batches 2 --out out
refuse '--micro-batches 3 does not divide --batch 2' $sparse --buckets 2 --micro-batches 3 --out out
refuse '--delay-start needs --delay 1' $sparse --delay-start 3 --out out
refuse '--delay 1 needs' $sparse --delay 1 --lag 0 --out out
refuse '--damping needs' $small --optimizer dense-adamw --damping 8 --out out
refuse '--recipe needs' $small --optimizer dense-adamw --recipe recommended --out out
refuse '--recipe requires --optimizer' $small --recipe slow_links --out out
refuse 'absent' $small --corpus absent --out out
refuse 'too small' $small --context 4000 --out out

# A whole suite.
"$program" $small --steps 12 --out suite > stdout 2> stderr || fail suite
[ -s stderr ] && fail "suite: not quiet"
grep -q 'scape-adams-1 ' stdout || fail "suite: no table"
[ "$(wc -l < suite/summary.csv)" -eq 9 ] || fail "suite: summary.csv"
[ "$(wc -l < suite/scape-adams-10-seed1.csv)" -eq 13 ] || fail "suite: scape-adams-10-seed1.csv"
grep -q '</html>' suite/report.html || fail "suite: report.html"
grep -q -E 'nan|(src|href)=' suite/report.html && fail "suite: report.html has nan or links"

"$program" $small --steps 4 --suite demo --out demo > stdout 2> stderr || fail demo
[ "$(cut -d, -f1 demo/summary.csv | xargs)" = \
  'run dense-adams scape-adams-10 dense-adamw scape-adamw-10' ] || fail "demo: runs"
# in_demo <optimizer> <flag>...: the last demo has the weights of this single run.
in_demo() {
  "$program" $small --steps 4 --optimizer "$@" --out single > /dev/null || fail "$*"
  grep -q "^$1.*,$(column weights_hash single/summary.csv)\$" demo/summary.csv || fail "demo: not $*"
}
in_demo scape-adams
in_demo dense-adamw --lr 1.1e-2
in_demo scape-adamw --lr 1.65e-2 --damping 8 --delay 1 --beta1 0.97
"$program" $small --steps 4 --suite quick --out demo > /dev/null || fail quick
[ "$(cut -d, -f1 demo/summary.csv | xargs)" = 'run dense-adamw scape-adamw-10' ] || fail "quick: runs"
in_demo scape-adamw --lr 1.1e-2 --recipe recommended
grep -q 'damping [1-9].* [1-9][0-9]* steps of sparsity warm-up' demo/report.html || fail "quick: warm-up"
"$program" $small --steps 4 --suite quick --damping 8 --delay 1 --out demo > /dev/null || fail quick
in_demo scape-adamw --lr 1.1e-2 --damping 8 --delay 1
in_demo scape-adamw --lr 1.1e-2 --recipe slow_links --density 0.1 --wire float4 --block-length 1 \
  --damping 8 --ramp 0
for flags in '--damping 0 --lr 0.01' '--damping 2 --delay 0 --beta1 0.9 --lr 0.01' \
  '--damping 2 --lag 0 --beta1 0.8 --lr 0.01 --ramp 2'; do
  "$program" $small --steps 4 --suite demo $flags --out demo > /dev/null || fail "demo $flags"
  in_demo scape-adamw $flags
done
# A resumed demo keeps its recipe, also those of --damping 0 and 8, which stored demos have.
for flags in demo 'demo --damping 0' quick 'quick --damping 8'; do
  "$program" $small --steps 4 --suite $flags --checkpoint-every 2 --out demo > whole_demo ||
    fail "demo $flags"
  cp demo/summary.csv whole_demo.csv
  rm demo/*-seed1/*.step-4.*
  "$program" $small --steps 4 --suite ${flags%% *} --resume --out demo > stdout ||
    fail "resumed demo $flags"
  [ "$(cut -d, -f8 demo/summary.csv)" = "$(cut -d, -f8 whole_demo.csv)" ] ||
    fail "resumed demo $flags: other weights"
  grep -qxF "$(grep ' parameters\. ' whole_demo)" stdout || fail "resumed demo $flags: other recipe"
done
# The demo's three seeds are drawn and listed, and resume from any run.
seeds="$small --steps 10 --suite quick --seeds 3 --checkpoint-every 5 --out seeds"
"$program" $seeds > whole_seeds || fail "seeds"
[ "$(grep -o 'class="curve"' seeds/report.html | wc -l)" -eq 8 ] || fail "seeds: 6 + 2 curves"
[ "$(grep -o '>scape-adamw-10</span>' seeds/report.html | wc -l)" -eq 2 ] || fail "seeds: legends"
last=$(awk -F, '$1 == "scape-adamw-10" && $2 == 3 { printf "%.4f", $5 }' seeds/summary.csv)
grep -q "scape-adamw-10  *3 .* $last\$" whole_seeds || fail "seeds: the table of losses"
cp seeds/summary.csv whole_seeds.csv
rm -r seeds/scape-adamw-10-seed2/*.step-10.* seeds/*-seed3*
"$program" $seeds --resume > /dev/null || fail "resumed seeds"
[ "$(cut -d, -f5,8 seeds/summary.csv)" = "$(cut -d, -f5,8 whole_seeds.csv)" ] ||
  fail "resumed seeds: other losses or weights"

# Full density is the dense optimizer, bit for bit; so are two equal runs.
"$program" $small --steps 12 --optimizer scape-adams --density 1 --wire float32 --out full > /dev/null ||
  fail "full density"
dense=$(grep '^dense-adams,' suite/summary.csv | sed 's/.*,//')
[ "$(column weights_hash full/summary.csv)" = "$dense" ] || fail "density 1 is not dense"
"$program" $sparse --steps 12 --out again > /dev/null || fail "again"
cmp -s again/scape-adams-10-seed1.csv suite/scape-adams-10-seed1.csv || fail "two runs differ"

# Buckets and micro-batches change dense training only by rounding. Each flag changes a sparse run.
"$program" $small --steps 12 --optimizer dense-adams --buckets 3 --micro-batches 2 --out micro \
  > /dev/null || fail "micro-batches"
paste -d, suite/dense-adams-seed1.csv micro/dense-adams-seed1.csv |
  awk -F, 'NR > 1 && ($2 - $(NF / 2 + 2)) ^ 2 > 1e-8 { bad = 1 } END { exit bad || NR != 13 }' ||
  fail "the losses with micro-batches"
for flags in '2' '3' '3 --residual bfloat16' '3 --residual bfloat16 --micro-batches 2'; do
  "$program" $sparse --steps 12 --buckets $flags --out buckets > /dev/null || fail "--buckets $flags"
  column weights_hash buckets/summary.csv >> bucket_hashes
done
[ "$(sort -u bucket_hashes | wc -l)" -eq 4 ] || fail "a flag of the buckets has no effect"

# A delay of the last step alone changes nothing, since that step is delivered.
"$program" $sparse --steps 12 --delay 1 --delay-start 11 --out late > /dev/null || fail "--delay-start"
[ "$(column weights_hash late/summary.csv)" = "$(column weights_hash again/summary.csv)" ] ||
  fail "the last step is not delivered"
"$program" $sparse --steps 12 --delay 1 --out delayed > /dev/null || fail "--delay"
[ "$(column weights_hash delayed/summary.csv)" != "$(column weights_hash again/summary.csv)" ] ||
  fail "--delay has no effect"

# Interrupted and resumed is the same as undisturbed.
long="$sparse --steps 1500"
"$program" $long --out whole > /dev/null || fail "undisturbed run"
"$program" $long --checkpoint-every 50 --out parts > stdout 2> stderr &
pid=$!
until ls parts/*/*.scape > /dev/null 2>&1 || ! kill -0 $pid; do sleep 0.02; done
kill -TERM $pid
wait $pid
code=$?
[ "$code" -eq 130 ] || fail "exit code $code after SIGTERM"
[ "$(column status parts/summary.csv)" = interrupted ] || fail "status"
done=$(column steps parts/summary.csv)
[ "$done" -gt 0 ] && [ "$done" -lt 1500 ] || fail "$done steps when interrupted"
"$program" $long --resume --out parts > /dev/null || fail "resumed run"
cmp -s parts/summary.csv whole/summary.csv || fail "summary.csv differs after resuming"
cmp -s parts/scape-adams-10-seed1.csv whole/scape-adams-10-seed1.csv ||
  fail "the curves differ after resuming"

# Each flag shows in the weights.
old="$sparse --ranks 2 --width 4 --context 8 --lr 0.02"
if [ "${SCAPE_TEST_ALL:-1}" = 1 ]; then
  for flag in '' '--seed 5' '--warmup 1' '--beta1 0.8' '--beta2 0.9' '--weight-decay 0' \
    '--clip 0.01' '--lag 2' '--wire float32' '--wire bfloat16'; do
    "$program" $old --steps 4 $flag --out flag > stdout 2> stderr || fail "$flag"
    column weights_hash flag/summary.csv >> hashes
  done
  [ "$(sort -u hashes | wc -l)" -eq 10 ] || fail "a flag has no effect"
fi
refuse 'cannot end at --density 0' $old --density 0 --ramp 2 --out out
"$program" $old --steps 4 --density 0 --out none > stdout 2> stderr || fail "--density 0"
# The first step is dense; then only norms and biases are sent, 60 of 1308 parameters.
column density none/scape-adams-0-seed1.csv | grep -q '^0\.0458' || fail "--density 0 sends matrices"
tiny="$small --ranks 2 --width 4 --context 8 --lr 0.02"

# A run of c2d1980 continues: its curve stays, and later losses are close to that release's.
mkdir old corrupt
cp "$fixture"/*.checkpoint old
head -c 20000 old/*.checkpoint > corrupt/scape-adams-90-seed1.checkpoint
refuse 'checksum' $old --steps 100 --resume --out corrupt
refuse 'add --steps=100$' $old --resume --out old
"$program" $old --steps 100 --resume --out old > stdout 2> stderr || fail "resuming c2d1980"
paste -d, "$fixture/losses.csv" old/scape-adams-10-seed1.csv |
  awk -F, 'NR > 1 && ($1 != $3 || ($2 - $4) ^ 2 > ($1 <= 40 ? 0 : 0.2 ^ 2)) { bad = 1 }
           END { exit bad || NR != 101 }' || fail "the losses after resuming c2d1980"

# Its suite "quality" had a literal run. The same state stands in for that run's checkpoint.
mkdir literal
cp old/*.checkpoint literal/scape-adams-90-literal-seed1.checkpoint
"$program" $tiny --steps 100 --suite quality --resume --out literal > stdout 2> stderr ||
  fail "resuming the literal run"
grep '^run,\|^scape-adams-10-literal,' literal/summary.csv > literal.csv
[ "$(column steps literal.csv)" = 100 ] || fail "the literal run's steps"
[ "$(head -n 41 literal/scape-adams-10-literal-seed1.csv)" = \
  "$(head -n 41 old/scape-adams-10-seed1.csv)" ] || fail "the literal run's curve was lost"
# A single run finds it too, in that file and in the folder that it has written since.
mkdir single_literal
mv literal/*.checkpoint single_literal
for out in single_literal literal; do
  rm -rf $out/scape-adams-10-seed1
  "$program" $old --steps 100 --resume --out $out > stdout 2> stderr || fail "resuming $out"
  [ "$(cut -d, -f1 $out/summary.csv | xargs)" = 'run scape-adams-10-literal' ] || fail "$out: runs"
  cmp -s $out/scape-adams-10-literal-seed1.csv old/scape-adams-10-seed1.csv || fail "$out: curve"
done

finish
