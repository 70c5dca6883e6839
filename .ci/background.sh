# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. A lane runs stages one after the other, beside the foreground stage.
: "${logs:?}"
declare -A lanes=()

# Such stages use the cores that the foreground leaves free, without slowing it. They may starve for
# minutes: only stages without timeouts and downloads belong there.
become_idle() {
  local self=$BASHPID
  chrt --idle --pid 0 "$self" 2>/dev/null || renice -n 19 -p "$self"
}

# start_lane <lane> idle|normal <stage>...
start_lane() {
  [ $# -gt 2 ] || return 0
  set -m # a process group of its own, which stop_lanes can end
  (
    set +m
    [ "$2" = normal ] || become_idle
    for stage in "${@:3}"; do run_stage "$stage"; done
  ) >"$logs/$1.log" 2>&1 </dev/null &
  lanes[$1]=$!
  set +m
  printf '\n######## started in the background: %s\n' "${*:3}"
}

# await_lanes <lane>...: prints the logs not yet printed, and fails at the first failure.
await_lanes() {
  local lane status
  for lane in "$@"; do
    [ -n "${lanes[$lane]:-}" ] || continue
    status=0
    wait "${lanes[$lane]}" || status=$?
    unset 'lanes[$lane]'
    cat "$logs/$lane.log"
    [ "$status" -eq 0 ] || exit "$status"
  done
}

# Does the same for the lanes that have finished.
collect_lanes() {
  local lane
  for lane in "${!lanes[@]}"; do
    if ! kill -0 "${lanes[$lane]}" 2>/dev/null; then await_lanes "$lane"; fi
  done
}

stop_lanes() {
  local group
  for group in "${lanes[@]}"; do
    kill -- "-$group" 2>/dev/null || :
  done
}
