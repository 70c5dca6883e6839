#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# recovery.sh <mpi_recovery> <mode> <launcher> <count flag> <argument>...
# Runs one job of recovery.cpp, and checks how its processes end.
set -u
program=$1 mode=$2 launcher=$3 count=$4
shift 4

case $mode in
  regroups) set -- "$count" 3 "$@" "$program" regroups 131072 ;;
  killed) set -- --enable-recovery "$count" 4 "$@" "$program" killed 1 5 8 ;;
  *) set -- "$count" 3 "$@" "$program" "$mode" ;;
esac
output=$("$launcher" "$@" 2>&1)
code=$?
printf '%s\nexit code %s\n' "$output" "$code"
orderly=$(printf '%s\n' "$output" | grep -c 'exits in order')

case $mode in
  regroups | late | stopped) [ "$code" -eq 0 ] && [ "$orderly" -eq 3 ] ;;
  killed) [ "$code" -eq 0 ] && [ "$orderly" -eq 2 ] ;;
  unrecovered) [ "$code" -eq 1 ] && [ "$orderly" -eq 0 ] ;;
  stuck) [ "$orderly" -eq 2 ] && printf '%s\n' "$output" | grep -q 'MPI_Finalize timed out' ;;
esac
