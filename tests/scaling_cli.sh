#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# The program bench/scaling from the outside: refusals, files, and the figures in them.
# Usage: scaling_cli.sh <scaling>
set -u
program=$1
. "$(dirname "$0")/support/program.sh"

# refuse <words in the message> <arguments...>
refuse() {
  said=$1
  shift
  "$program" "$@" --out out > stdout 2> stderr
  refused $? 2 "$said" "$@"
}

# cell <folder> <run> <ranks> <column>
cell() {
  awk -F, -v run="$2" -v ranks="$3" -v name="$4" '
    NR == 1 { for (i = 1; i <= NF; ++i) if ($i == name) c = i }
    $1 == run && $3 == ranks { print $c }' "$1/scaling.csv"
}

# between <low> <value> <high>
between() {
  awk -v low="$1" -v value="$2" -v high="$3" \
    'BEGIN { exit !(value != "" && value + 0 >= low && value + 0 <= high) }' ||
    fail "$2 is not between $1 and $3"
}

# predict <folder> <arguments...>
predict() {
  out=$1
  shift
  "$program" "$@" --out "$out" > stdout 2> stderr || fail "$*"
  grep -q 'A model, not a measurement' stdout || fail "$*: not marked as a model"
  grep -q 'A model, not a measurement' "$out/scaling.html" || fail "$*: not marked in the page"
  grep -q '</html>' "$out/scaling.html" || fail "$*: scaling.html"
  grep -q '<svg' "$out/scaling.html" || fail "$*: no plot"
  grep -q -i -E 'nan|inf,|(src|href)=' "$out/scaling.html" && fail "$*: nan or links in the page"
  # Columns 4 to 10 are the phases, 11 the total.
  awk -F, 'NR > 1 { sum = 0; for (i = 4; i <= 10; ++i) sum += $i
             if (sum < 0.999999 * $11 || sum > 1.000001 * $11 || !($12 > 0 && $12 <= 1.000001))
               bad = 1 }
           END { exit bad || NR < 3 }' "$out/scaling.csv" || fail "$*: scaling.csv"
}

refuse '--nonsense' --nonsense
refuse '--parameters' --parameters 0
refuse '--density' --density 1.5
refuse '--density' --density nan
refuse '--link' --link 0
refuse '--memory' --memory 1e-307
refuse '--flops' --flops 1e-290
refuse '--to' --from 8 --to 4
refuse '--route' --route star
refuse '--gradient-bytes' --gradient-bytes 3
refuse '--buckets needs a --lag' --buckets 4 --lag 0
refuse '--contention needs --buckets' --contention 0.5
refuse '--separate-tensors needs' --separate-tensors --buckets 4
refuse '--float-sums needs' --float-sums --ranks-per-node 8
refuse '--staged-weights needs' --staged-weights
refuse '--pcie needs --transport host' --pcie 25
refuse '--window needs --transport host' --window 25
refuse '--channels needs' --transport host --channels 2
refuse '12 ranks do not fill nodes of 8' --ranks-per-node 8 --to 12

# 1024 values on 4 ranks: 3 messages each way.
predict small --parameters 1024 --tokens 1 --density 0.5 --to 4
[ "$(wc -l < small/scaling.csv)" -eq 10 ] || fail "small: rows"
[ "$(cell small 'dense fp32' 4 value_bytes)" = 3072 ] || fail "small: bytes of dense fp32"
[ "$(cell small 'dense bf16' 4 value_bytes)" = 1536 ] || fail "small: bytes of dense bf16"
[ "$(cell small 'SCAPE 50 %' 4 value_bytes)" = 288 ] || fail "small: bytes of values"
[ "$(cell small 'SCAPE 50 %' 4 mask_bytes)" = 96 ] || fail "small: bytes of masks"

predict default
for run in 'dense fp32' 'dense bf16' 'SCAPE 10 %' 'SCAPE 4 %'; do
  between 1 "$(cell default "$run" 1 efficiency)" 1
  last=1
  for ranks in 2 8 64 512 4096 8192 10240; do
    efficiency=$(cell default "$run" $ranks efficiency)
    between 0.001 "$efficiency" "$last"
    last=$efficiency
  done
done
for ranks in 8 64 1024 10240; do
  between "$(cell default 'dense fp32' $ranks speedup)" 1 1
  between "$(cell default 'SCAPE 10 %' $ranks speedup)" \
    "$(cell default 'SCAPE 4 %' $ranks speedup)" 10
done
# Overlap hides dense training's bytes on few ranks, but not on many.
between 0.99 "$(cell default 'SCAPE 10 %' 8 speedup)" 1.01
between 2 "$(cell default 'SCAPE 10 %' 4096 speedup)" 10
predict nodes --ranks-per-node 8 --to 64 --link 1.25
predict one_level --ranks-per-node 8 --to 64 --link 1.25 --flat
between 1 "$(cell one_level 'SCAPE 10 %' 64 speedup)" "$(cell nodes 'SCAPE 10 %' 64 speedup)"
predict flat --flops 1  # efficiencies that differ in their last digits only
predict ring --route ring
between 0 "$(cell ring 'SCAPE 4 %' 10240 efficiency)" "$(cell default 'SCAPE 4 %' 10240 efficiency)"

# Four buckets of 1024 values, each 288 ms on the link both ways. Kernels and latencies are free.
slow='--parameters 4096 --tokens 1 --density 0.5 --to 4 --buckets 4 --link 8e-6 --memory 1e300
  --latency 0 --peer-latency 0'
predict hidden $slow --flops 1 --nccl-contention 0
predict exposed $slow --flops 1e300
[ "$(cell hidden 'SCAPE 50 %' 4 value_bytes)" = 1152 ] || fail "buckets: bytes of values"
between 287.9 "$(cell hidden 'SCAPE 50 %' 4 all_gather_ms)" 288.1
between 1151.9 "$(cell hidden 'SCAPE 50 %' 4 reduce_scatter_ms)" 1152.1  # they share an all-to-all
for phase in reduce_scatter_ms all_gather_ms; do
  between 1151.9 "$(cell exposed 'SCAPE 50 %' 4 $phase)" 1152.1
done
between 0 "$(cell hidden 'SCAPE 50 %' 4 mask_ms)" 0
between 383.9 "$(cell exposed 'SCAPE 50 %' 4 mask_ms)" 384.1
# Beside NCCL the compute loses 0.4 of the hidden transfers, and beside the host's nothing. PCIe at
# the link's rate triples an all-to-all.
predict held $slow --flops 1
between 633.5 "$(cell held 'SCAPE 50 %' 4 all_gather_ms)" 633.7
between 153.5 "$(cell held 'SCAPE 50 %' 4 mask_ms)" 153.7
grep -q -E 'SCAPE 50 % +499.20 +0.00 +0.00 +0.00' stdout || fail 'held: the table of costs'
predict host $slow --flops 1 --transport host --pcie 1e-6
between 0 "$(cell host 'SCAPE 50 %' 4 mask_ms)" 0
between 3455.9 "$(cell host 'SCAPE 50 %' 4 reduce_scatter_ms)" 3456.1
# With free links, kernels remain. At 1 ms for a byte per parameter, the side stream hides all but
# the copy into the dense buffer, 4 ms, and one of 100 buckets.
fast='--parameters 1024000000 --memory 1024 --kernel-efficiency 1 --ranks-per-node 8 --density 1
  --from 64 --to 64 --link 1e300 --inside-link 1e300 --latency 0 --inside-latency 0 --peer-latency 0'
predict in_place $fast --buckets 100
predict shared $fast --buckets 100 --separate-tensors
predict free $fast --buckets 100 --separate-tensors --contention 0
# The sum moves 2.5 bytes and the seals 3.5; norm, add and pack 24.125 and 0.5 to 0.6 of messages,
# on an eighth.
between 9.07 "$(cell in_place 'SCAPE 100 %' 64 reduce_scatter_ms)" 9.1
between 13.07 "$(cell shared 'SCAPE 100 %' 64 reduce_scatter_ms)" 13.1
between 4.090 "$(cell free 'SCAPE 100 %' 64 reduce_scatter_ms)" 4.092

# Compute hides the round trips of a delayed step, and not those of a dense one.
predict far --from 2 --to 2 --round-trip 100 --delay 1 --link 1e300
between 0 "$(cell far 'SCAPE 10 %' 2 mask_ms)" 0
between 50 "$(cell far 'dense bf16' 2 all_gather_ms)" 50.1
refuse '--delay needs a --lag' --delay 1 --lag 2

# Without compute, a delayed step waits for four collectives of 50 ms a batch.
trips='--round-trip 100 --delay 1 --link 1e300 --flops 1e300 --memory 1e300 --latency 0
  --peer-latency 0 --from 8 --to 128'
predict own $trips
predict borrowed $trips --channels 2
between 199.9 "$(cell own 'SCAPE 10 %' 64 total_ms)" 200.1
between 399.9 "$(cell own 'SCAPE 10 %' 128 total_ms)" 400.1
between 199.9 "$(cell borrowed 'SCAPE 10 %' 8 total_ms)" 200.1
between 1599.9 "$(cell borrowed 'SCAPE 10 %' 64 total_ms)" 1600.1
# Through the host, the mask and the bases travel beside the changes.
host='--transport host --pcie 1e300 --round-trip 100 --flops 1e300 --memory 1e300 --latency 0'
predict no_batches $trips --transport host --pcie 1e300 --parameters 1000000 --damping 8 \
  --instruction-rate 1e300
for ranks in 8 128; do between 149.9 "$(cell no_batches 'SCAPE 10 %' $ranks total_ms)" 150.1; done
# Each of the four messages costs CPU time for each peer, by default as much as the page says.
predict peers $host --delay 1 --link 1e300 --parameters 1000000 --from 101 --to 101
us=$(sed -n 's/.*per peer in another node  *\([0-9.]*\) .*/\1/p' stdout)
between "$(awk "BEGIN { print 149.9 + 0.4 * $us }")" "$(cell peers 'SCAPE 10 %' 101 total_ms)" \
  "$(awk "BEGIN { print 150.1 + 0.4 * $us }")"
# 64 connections carry a 1 B model's messages at the link's rate, unless their windows are small.
billion='--delay 1 --link 10 --parameters 1000000000 --from 2 --to 2 --peer-latency 0'
predict stock $host $billion
predict narrow $host $billion --window 0.046875  # as one connection of 3 MB
between 210 "$(cell stock 'SCAPE 10 %' 2 total_ms)" 220
between 2750 "$(cell narrow 'SCAPE 10 %' 2 total_ms)" 2850
predict bases $trips --damping 8 --instruction-rate 1e300  # a fifth in every fourth step
between 212.4 "$(cell bases 'SCAPE 10 %' 64 total_ms)" 212.6
refuse '--channels' --channels 3
refuse '--matrix-rows needs --damping' --matrix-rows 64
refuse '--micro-batches needs' --micro-batches 2

finish
