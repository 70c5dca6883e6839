#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
#   sh run.sh PROGRAM [STEPS [MILLISECONDS [PORT]]]
#
# Runs both sites on this machine, each with a folder of its own. Site 1 takes three times as long
# for a micro-batch, is killed, and comes back. Each site then restarts alone from its folder. The
# script fails unless the weights agree wherever they should.
set -eu
program=${1:?usage: sh run.sh PROGRAM [STEPS [MILLISECONDS [PORT]]]}
steps=${2:-200} milliseconds=${3:-10} port=${4:-29510}
work=$(mktemp -d)
started=
# shellcheck disable=SC2086 # a list of processes
trap 'kill -9 $started 2>/dev/null || :; rm -rf "$work"' EXIT

fail() {
  tail -n 20 "$work"/*.log
  echo "run.sh: $*" >&2
  exit 1
}

# start <log> <site> <folder> <steps> <milliseconds>: sets $ranks to the site's processes.
start() {
  : >"$work/$1.log"
  ranks=
  for rank in 0 1; do
    "$program" 127.0.0.1 "$port" "$2" "$rank" "$work/$3" "$4" "$5" >>"$work/$1.log" 2>&1 &
    ranks="$ranks $!"
  done
  started="$started $ranks"
}

# await <log> <pattern> <count>
await() {
  until [ "$(grep -c "$2" "$work/$1.log")" -ge "$3" ]; do
    # shellcheck disable=SC2086
    kill -0 $primary 2>/dev/null || fail "site 0 has ended before '$2'; give it more steps"
    sleep 0.05
  done
}

finish() { for each in "$@"; do wait "$each" || fail 'a rank has failed'; done; }
weights() { sed -n '$s/.*weights //p' "$work/$1.log"; }

start site0 0 disk0 "$steps" "$milliseconds"
primary=$ranks
start killed 1 disk1 "$steps" $((3 * milliseconds))
await killed '^step' 3
# shellcheck disable=SC2086
kill -9 $ranks
await site0 '^regrouped.* 2 shards were lost' 1
start site1 1 disk1 "$steps" $((3 * milliseconds))
# shellcheck disable=SC2086
finish $primary $ranks
cat "$work/site0.log"
[ "$(weights site0)" = "$(weights site1)" ] || fail "the sites' weights differ"

for site in 0 1; do
  echo "alone, from the disk of site $site:"
  start "alone$site" 0 "disk$site" $((steps + 2)) 0
  # shellcheck disable=SC2086
  finish $ranks
  cat "$work/alone$site.log"
  grep -q '^resumed.* 0 shards were lost' "$work/alone$site.log" || fail 'no complete checkpoint'
done
[ "$(weights alone0)" = "$(weights alone1)" ] || fail "the disks' checkpoints differ"
