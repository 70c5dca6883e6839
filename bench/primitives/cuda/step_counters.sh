#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
#   gpuless run sh bench/primitives/cuda/step_counters.sh PROGRAM ELEMENTS RANKS BLOCK_LENGTH float32|bfloat16 STEPS
#
# Prints the emulator's counters for the last step of cuda_step_counters, as the difference from a
# run with one step less.
set -eu

if [ $# -ne 6 ] || [ "$6" -lt 2 ]; then
  echo "usage: step_counters.sh PROGRAM ELEMENTS RANKS BLOCK_LENGTH float32|bfloat16 STEPS (2 or more)" >&2
  exit 2
fi
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
for run in 1 2; do
  GPULESS_STATS=$folder/$run "$1" "$2" "$3" "$4" "$5" $(($6 + run - 2))
  if [ ! -s "$folder/$run" ]; then
    echo "step_counters.sh: no counters were written; run it under the emulator" >&2
    exit 1
  fi
done

awk -v n="$2" '
  FNR == 1 {
    for (i = 1; i <= NF; ++i) column[$i] = i
    sign = NR == 1 ? -1 : 1
    next
  }
  {
    name = $column["kernel"]
    sub(/<.*/, "", name)
    sub(/.*::/, "", name)
    launches[name] += sign * $column["launches"]
    instructions[name] += sign * $column["warp_instr"]
    active[name] += sign * $column["warp_instr"] * $column["lanes"]
    bytes[name] += sign * ($column["uniq_load_B"] + $column["uniq_store_B"])
  }
  END {
    print "| kernel | launches | instructions / n | active lanes | bytes / n |"
    print "| --- | --- | --- | --- | --- |"
    fflush()
    for (name in launches) {
      if (launches[name] == 0) continue
      total += launches[name]
      moved += bytes[name]
      printf "| `%s` | %d | %.1f | %.1f | %.2f |\n", name, launches[name],
             32 * instructions[name] / n, active[name] / instructions[name], bytes[name] / n | "sort"
    }
    close("sort")
    printf "| all | %d | | | %.2f |\n", total, moved / n
  }' "$folder/1" "$folder/2"
