# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. Runs stages at idle priority, so that they use the cores that the foreground
# stage leaves free without slowing it. They may starve for minutes: only stages without timeouts
# and downloads belong here.
declare -A background=()
logs=build/ci_logs

# start_in_background <stage>...
start_in_background() {
  local stage priority=(nice -n 19)
  if chrt --idle 0 true 2>/dev/null; then priority=(chrt --idle 0); fi
  mkdir -p "$logs"
  for stage in "$@"; do
    set -m # a process group of its own, which stop_background can end
    "${priority[@]}" bash .ci/run "$stage" >"$logs/$stage.log" 2>&1 </dev/null &
    background[$stage]=$!
    set +m
    printf '\n######## %s started in the background\n' "$stage"
  done
}

# await_background <stage>...: prints the logs not yet printed, and fails at the first failure.
await_background() {
  local status
  for current in "$@"; do
    [ -n "${background[$current]:-}" ] || continue
    status=0
    wait "${background[$current]}" || status=$?
    unset 'background[$current]'
    sed -E '/^######## (skipped stages:.*|[a-z_]+ FAILED)$/d' "$logs/$current.log"
    [ "$status" -eq 0 ] || exit "$status"
    if grep -q '^######## skipped stages:' "$logs/$current.log"; then skipped+=" $current"; fi
  done
}

# Does the same for the stages that have finished.
collect_background() {
  local stage
  for stage in "${!background[@]}"; do
    if ! kill -0 "${background[$stage]}" 2>/dev/null; then await_background "$stage"; fi
  done
}

stop_background() {
  local group
  for group in "${background[@]}"; do
    kill -- "-$group" 2>/dev/null || :
  done
}
