#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
#   hosts.sh up COUNT LINK     makes hosts scape-0, scape-1, ...; LINK is a rate as tc has it, with
#                              an optional round trip between two hosts: 1gbit or 1gbit:50ms
#                              A packet loss, as in 50mbit:50ms:0.1%, also leaves TCP untuned.
#   hosts.sh run PROGRAM...    one MPI process on each of them, over TCP
#   hosts.sh down              removes them
#
# A host is a network namespace; a switch namespace connects them. For Open MPI, as root.
# SCAPE_HOSTS replaces the prefix "scape", so that several networks can coexist.
set -eu
self=$(cd "$(dirname "$0")" && pwd)/hosts.sh
net=10.88.0
prefix=${SCAPE_HOSTS:-scape}
switch=$prefix-switch

names() { ip netns list | sed -n "s/^$prefix-\([0-9][0-9]*\)\( .*\)*$/\1/p" | sort -n; }

# shape <namespace> <interface> <rate>
shape() {
  ip netns exec "$1" tc qdisc replace dev "$2" root tbf rate "$3" burst "$burst" latency "$queue"
}

# connect <host> <rate>
connect() {
  ip netns add "$prefix-$1"
  ip -n "$prefix-$1" link set lo up
  ip link add wire netns "$prefix-$1" type veth peer name "plug$1" netns "$switch"
  ip -n "$switch" link set "plug$1" up
  ip -n "$prefix-$1" addr add "$net.$(($1 + 1))/24" dev wire
  ip -n "$prefix-$1" link set wire up
  shape "$prefix-$1" wire "$2"
  shape "$switch" "plug$1" "$2"
}

# set_ipv4 <namespace> <setting> <value>
set_ipv4() { echo "$3" | ip netns exec "$1" tee "/proc/sys/net/ipv4/$2" > /dev/null; }

bridge_hosts() {
  ip -n "$switch" link add bridge type bridge
  ip -n "$switch" link set bridge up
  for i in $(names); do ip -n "$switch" link set "plug$i" master bridge; done
}

# stock_tcp <host>: the defaults of most distributions.
stock_tcp() {
  ip -n "$prefix-$1" route replace "$net.0/24" via "$net.254" dev wire onlink congctl cubic
  set_ipv4 "$prefix-$1" tcp_rmem '4096 131072 6291456'
  set_ipv4 "$prefix-$1" tcp_wmem '4096 16384 4194304'
  set_ipv4 "$prefix-$1" tcp_no_metrics_save 1 # so that no run learns from the one before
}

# delay_hosts <round trip in ms> [<loss in %>]: the switch routes all through the delay line.
delay_hosts() {
  ip netns exec "$switch" python3 "${self%/*}/delay_line.py" line "$@"
  ip -n "$switch" link set line txqueuelen 30000 up
  ip -n "$switch" route add default dev line table 1
  set_ipv4 "$switch" ip_forward 1
  for interface in all line; do set_ipv4 "$switch" "conf/$interface/rp_filter" 0; done
  for i in $(names); do
    ip -n "$switch" addr add "$net.254" peer "$net.$((i + 1))" dev "plug$i"
    ip -n "$switch" rule add iif "plug$i" table 1
    if [ $# -gt 1 ]; then
      stock_tcp "$i"
      continue
    fi
    # TCP as tuned for a long link: its windows start wide and stay so between steps.
    ip -n "$prefix-$i" route replace "$net.0/24" via "$net.254" dev wire onlink \
      congctl cubic initcwnd 20000 initrwnd 20000
    set_ipv4 "$prefix-$i" tcp_slow_start_after_idle 0
    for buffer in tcp_rmem tcp_wmem; do
      set_ipv4 "$prefix-$i" "$buffer" '4096 67108864 268435456'
    done
  done
}

# The kernel can take a second to report a new link as running, and NCCL ignores it until then.
wait_for_link() {
  for _ in $(seq 100); do
    if ip -n "$prefix-$1" link show wire | grep -q 'state UP'; then return; fi
    sleep 0.1
  done
  echo "hosts.sh: the link of host $1 did not come up" >&2 && exit 1
}

case ${1:-} in
  up)
    if ! echo "${3:-}" | grep -Eq '^[^:]+(:[0-9]+(\.[0-9]+)?ms(:[0-9]{1,2}(\.[0-9]+)?%)?)?$'; then
      echo "hosts.sh: expected a link such as 1gbit or 1gbit:50ms, got '${3:-}'" >&2 && exit 2
    fi
    case $3 in
      *%) queue=200ms ;;
      *:*) queue=2s ;; # holds the wide windows of delay_hosts without loss
      *) queue=200ms ;;
    esac
    case $3 in
      ?mbit:*% | ??mbit:*%) burst=8kb ;; # or a message after a pause would take no time
      *) burst=256kb ;;
    esac
    sh "$self" down
    ip netns add "$switch"
    for i in $(seq 0 $(($2 - 1))); do connect "$i" "${3%%:*}"; done
    case $3 in
      *%) round_trip=${3#*:} loss=${3##*:} && delay_hosts "${round_trip%ms:*}" "${loss%\%}" ;;
      *:*) round_trip=${3#*:} && delay_hosts "${round_trip%ms}" ;;
      *) bridge_hosts ;;
    esac
    for i in $(names); do wait_for_link "$i"; done
    ;;
  run)
    shift
    where=$(names | while read -r i; do printf '%s.%s:1,' "$net" $((i + 1)); done)
    [ -n "$where" ] || { echo 'hosts.sh: no hosts yet; hosts.sh up COUNT LINK' >&2 && exit 2; }
    export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
    export OMPI_MCA_plm_rsh_agent="sh $self remote" OMPI_MCA_btl=self,tcp
    export OMPI_MCA_btl_tcp_if_include=$net.0/24 OMPI_MCA_oob_tcp_if_include=$net.0/24
    # With vmhole at its default a daemon of Open MPI 4.1 crashed at one start in twenty.
    export OMPI_MCA_hwloc_base_binding_policy=none OMPI_MCA_rtc_hwloc_vmhole=none
    exec ip netns exec "$prefix-0" mpirun --host "${where%,}" \
      -x OMPI_MCA_btl_tcp_flags -x OMPI_MCA_mpi_yield_when_idle "$@"
    ;;
  remote) # mpirun's remote shell: remote ADDRESS COMMAND...
    number=${2##*.}
    shift 2
    exec ip netns exec "$prefix-$((number - 1))" sh -c "$*"
    ;;
  down)
    ip -n "$switch" link del line 2> /dev/null || true # ends the delay line, if there is one
    for i in $(names) switch; do
      if ip netns list | grep -q "^$prefix-$i\b"; then ip netns del "$prefix-$i"; fi
    done
    ;;
  *)
    sed -n 's/^#   //p' "$self" >&2
    exit 2
    ;;
esac
