#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# two_hosts.sh <two_sites>
# Runs the example on two hosts, which are network namespaces of its own. As on Debian, the first
# resolves its own name to 127.0.1.1. Only ranks with the job's secret may join it.
set -eu
program=$1
if [ $# -eq 1 ]; then
  if ! unshare --map-root-user --net --mount ip link add type veth 2>/dev/null; then
    echo 'SKIPPED: needs iproute2 and the right to create network namespaces'
    exit 77
  fi
  exec unshare --map-root-user --net --mount sh "$0" "$program" inside
fi

work=$(mktemp -d)
started=
# shellcheck disable=SC2086 # a list of processes
trap 'kill -9 $started 2>/dev/null || :; rm -rf "$work"' EXIT
unset SCAPE_SECRET SCAPE_JOB

mount -t tmpfs none /run
for site in 0 1; do ip netns add "node$site"; done
ip link add eth0 netns node0 type veth peer name eth0 netns node1
for site in 0 1; do
  ip -n "node$site" address add "10.0.0.$((site + 1))/24" dev eth0
  for link in lo eth0; do ip -n "node$site" link set "$link" up; done
done
echo '127.0.1.1 node0' >"$work/hosts0"
echo '10.0.0.1 node0' >"$work/hosts1"

# start <log> <site> <local rank> <secret>
start() {
  # shellcheck disable=SC2016 # The inner shell expands its arguments.
  SCAPE_SECRET=$4 ip netns exec "node$2" sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' \
    "$work/hosts$2" "$program" node0 29500 "$2" "$3" "$work/disk$2" 1000000 5 >>"$work/$1.log" 2>&1 &
  started="$started $!"
}
fail() {
  tail -n 5 "$work"/*.log
  echo "two_hosts.sh: $*" >&2
  exit 1
}
# await <log> <pattern>
await() {
  for _ in $(seq 600); do
    if grep -qs "$2" "$work/$1.log"; then return; fi
    sleep 0.05
  done
  fail "no '$2' in $1.log"
}

for rank in 0 1; do start primary 0 "$rank" right; done
await primary '^step.* 2 ranks'
start without 1 0 ''
await without 'the job needs a secret'
for rank in 0 1; do start wrong 1 "$rank" wrong; done
await wrong 'rank 1 at 10.0.0.2 has another secret'
await wrong 'rank 2 at 10.0.0.2 has another secret'
if grep -q '^regrouped' "$work/primary.log"; then fail 'a stranger has interrupted the job'; fi

for rank in 0 1; do start right 1 "$rank" right; done
await right '^step.* 4 ranks'
for site in 0 1; do
  [ -z "$(ip netns exec "node$site" ss --no-header --listening --tcp)" ] || fail 'a port is open'
done
