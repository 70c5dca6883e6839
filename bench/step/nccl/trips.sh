#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
#   trips.sh RANKS PROGRAM...    as root, with a GPU per rank. PROGRAM is the target nccl_trips,
#                                or for PyTorch: python bench/step/nccl/trips.py
#
# Prints the one-way trips that a step waits for over NCCL's sockets: the slope of its time between
# two round trips, with each rank on a host of hosts.sh.
set -eu
if [ $# -lt 2 ]; then sed -n 's/^#   //p' "$0" >&2 && exit 2; fi
ranks=$1 short=100 long=400 hosts=$(dirname "$0")/../hosts.sh work=$(mktemp -d)
shift
export SCAPE_HOSTS="${SCAPE_HOSTS:-scape}" NCCL_NET=Socket NCCL_SOCKET_IFNAME=^lo
trap 'sh "$hosts" down; rm -rf "$work"' EXIT

for ms in $short $long; do
  sh "$hosts" up "$ranks" "1gbit:${ms}ms"
  started=
  for rank in $(seq 0 $((ranks - 1))); do
    NCCL_HOSTID=$rank ip netns exec "$SCAPE_HOSTS-$rank" \
      "$@" "$work/id$ms" "$rank" "$ranks" $long >>"$work/$ms" &
    started="$started $!"
  done
  for process in $started; do wait "$process"; done
done
echo "buckets delay ms_at_$short ms_at_$long trips"
paste "$work/$short" "$work/$long" | awk -v trip=$(((long - short) / 2)) \
  '/^[0-9]+ / { printf "%7d %5d %9.0f %9.0f %5.2f\n", $1, $2, $3, $6, ($6 - $3) / trip }'
