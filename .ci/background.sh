# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. Runs stages at idle priority, so that they use the cores that the foreground
# stage leaves free without slowing it. They may starve for minutes: only stages without timeouts
# and downloads belong here.
declare -A background=()
logs=build/ci_logs

start_in_background() {
  local priority=(nice -n 19)
  if chrt --idle 0 true 2>/dev/null; then priority=(chrt --idle 0); fi
  mkdir -p "$logs"
  set -m # a process group of its own, which stop_background can end
  "${priority[@]}" bash .ci/run "$1" >"$logs/$1.log" 2>&1 </dev/null &
  background[$1]=$!
  set +m
  printf '\n######## %s started in the background\n' "$1"
}

# collect_background finished|all: prints the logs of these stages, and fails at the first failure.
collect_background() {
  local status
  for current in "${!background[@]}"; do
    if [ "$1" = finished ] && kill -0 "${background[$current]}" 2>/dev/null; then continue; fi
    status=0
    wait "${background[$current]}" || status=$?
    unset 'background[$current]'
    sed -E '/^######## (skipped stages:.*|[a-z_]+ FAILED)$/d' "$logs/$current.log"
    [ "$status" -eq 0 ] || exit "$status"
    if grep -q '^######## skipped stages:' "$logs/$current.log"; then skipped+=" $current"; fi
  done
}

stop_background() {
  local group
  for group in "${background[@]}"; do
    kill -- "-$group" 2>/dev/null || :
  done
}
