# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. Decides which stages a run takes.
: "${turn:?}"
cycle=24 # turns; every period divides it
default_budget=4200
budget=${SCAPE_CI_BUDGET:-$default_budget}
[[ $budget =~ ^[1-9][0-9]*$ ]] || refuse "SCAPE_CI_BUDGET must be a positive number, not $budget"
setup_cost=330 # the tools, torch and the emulator

# shellcheck source=sources.sh
. .ci/sources.sh

# A stage with the turn i/n runs when turn % n is i, and whenever a changed path starts with one of
# its patterns, here or in sources.sh. Stages run in this order. A cost is a rough number of
# CPU-seconds on a 2.0 GHz Xeon, with the builds that no stage of every turn makes; a run prints the
# real ones. Two such cores get through about 100 in a minute.
table() {
  cat <<END | sed '/^#/d'
# stage              turn  cost  patterns
tests                0/1   1050  tests/@(primitives|optim|comm|checkpoint|gloo|mpi|headers)/ \
                                 tests/compile_fail/check.sh tests/docs.sh tests/support/ \
                                 tests/migrations/!(*.py)$
format               0/1     10
layers               0/1      5
schedule             0/1      3
tidy                 0/6     80  include/
package              1/6     30  cmake/@(Doxyfile|doxygen|scape|Scape@(Install|Archives|ApiDocs))
package_extras       2/24   100  cmake/@(conan|vcpkg)/
site                 3/4     70  cmake/@(site/|Doxyfile|doxygen|ScapeApiDocs) docs/ README.md
tests_extras         17/24 2070  tests/consumer/ tests/optim/test_rotated \
                                 tests/examples/ tests/fixtures/*/rotated \
                                 tests/compile_fail/one_error \
                                 tests/mpi/@(c_trainer|killed_training|paci|train)
c_interface          4/12   150  tests/c/ tests/@(gloo|mpi)/c_trainer tests/docs/c_interface docs/cpp/c.md
wheel                0/1    310
pytorch              0/4    920  tests/pytorch/
pytorch_gpu          4/6    450
pytorch_nvidia       0/6    240
changed_cases        0/1      0  tests/@(frameworks|megatron_core|torchft|torchtitan)/test_
migrations           0/4     80  tests/migrations/*.py tests/pytorch/released_runs
frameworks           1/6    320  tests/frameworks/!(test_*)$ README.md docs/pytorch/ docs/delay \
                                 docs/combinations
megatron             3/4     60  tests/megatron_core/!(test_*)$ docs/combinations \
                                 tests/fixtures/*/megatron/ tests/pytorch/released_runs
torchft              3/4    100  tests/torchft/!(test_*)$ docs/pytorch/member
soak                 3/6    200  tests/torchft/@(soak_|test_soak|namespaces)
torchtitan           3/4     90  tests/torchtitan/!(test_*)$ docs/combinations \
                                 tests/fixtures/*/torchtitan/ tests/pytorch/released_runs
frameworks_gpu       2/8    140
megatron_gpu         4/8    110
torchft_gpu          5/8     40
torchtitan_gpu       2/8     90
pytorch_gpu_extras   7/24   470
pytorch_extras       23/24 1010
frameworks_extras    11/24  650  docs/guide.md docs/pytorch/launching.md
megatron_extras      14/24  630
torchft_extras       23/24  230
torchtitan_extras    9/24  1620
oldest_torch         18/24  520
wheel_extras         19/24  450  examples/pytorch/@(DESCRIPTION|pyproject)
convergence          6/24   320  tests/convergence/
convergence_extras   11/24  400  tests/convergence/test_@(convergence_command|time_to_loss)
step_timer           1/24   290  tests/@(step|features)_cli.sh
bench                5/8     60
cost_model           7/24    60  tests/scaling_cli.sh
bench_extras         6/24   270  tests/network_cli.sh
asan                 1/12   900
tsan                 8/24  1010
mpich_extras         16/24  100
gcc_oldest           0/12   230  tests/toolchains/ .ci/toolchains
clang_newest         18/24  160
arm                  11/24  340
arm_sve              11/12  220
arm_sve_extras       14/24  230
cmake_versions       0/24   160  CMakeLists.txt cmake/@(FindNCCL|scapeConfig|Scape@(C|Install|Mpi)) \
                                 tests/consumer/@(check|project)
cuda_optimizer       2/12   900  tests/nccl/test_sparse_optimizer
cuda_processes       2/8    330  tests/nccl/test_processes
cuda_sites           10/24  600  tests/nccl/@(test_sites|event_hook)
cuda_sites_extras    23/24  650  tests/c/transports tests/nccl/examples/two_sites
cuda_steps           3/12  1350  tests/nccl/test_sparse_!(optimizer).cu
cuda_communicator    2/8    160  tests/nccl/test_!(sparse_*|processes|sites).cu tests/nccl/*.hpp
cuda_kernels         7/12   230  tests/cuda/test_
cuda_compose         7/12   250
cuda_nvidia          22/24 1380
cuda_schedules       5/24  1470
cuda_examples        21/24 1530  tests/nccl/examples/!(paci*|two_sites*).sh
cuda_c_interface     5/24   320  tests/c/
cuda_recovery        13/24  490  tests/nccl/examples/paci
cuda_benchmarks      1/24   310
gpu_runner           0/6      5  tests/gpu_runner/
gpu_bundle           6/24   850
cuda_headers         2/8     70
cuda_headers_extras  20/24  540
cuda_oldest          6/24   430  tests/cuda_versions/
cuda_newest          7/24   430  tests/cuda_versions/
lint_types           0/1      5
lint_changed         0/1     30
lint_slice           0/2    200
lint                 never 1960  .clang-tidy
END
}

# The first stage is left out where the second runs, which does all of it.
declare -A contained_in=([lint_changed]=lint [lint_slice]=lint [c_interface]=tests_extras)

postponed=()
declare -A turn_of=() cost_of=() pattern_of=() chosen=()

# add_patterns <stage> <pattern>...: a pattern that ends in $ must match the whole path.
add_patterns() {
  local patterns=("${@:2}")
  [ -n "${turn_of[$1]:-}" ] || refuse "sources.sh names $1, which is not in the table of plan.sh"
  patterns=("${patterns[@]/%/*}")
  pattern_of[$1]+=$(printf '%s|' "${patterns[@]%'$*'}")
}

read_table() {
  local -a row
  stages=() pattern_of=()
  while read -ra row; do
    stages+=("${row[0]}")
    turn_of[${row[0]}]=${row[1]} cost_of[${row[0]}]=${row[2]}
    add_patterns "${row[0]}" "${row[@]:3}"
  done < <(table)
  while read -ra row; do add_patterns "${row[@]}"; done < <(source_table)
}
read_table

# Empty if the history does not have it.
base=$(git merge-base "${SCAPE_CI_BASE:-$(<.ci/base)}" HEAD 2>/dev/null) ||
  [ -z "${SCAPE_CI_BASE:-}" ] || refuse "SCAPE_CI_BASE=$SCAPE_CI_BASE is no revision of this history"

# Since the base, committed or not. Without a base, every file counts as new.
changed_paths() {
  if [ -n "$base" ]; then git diff --name-only --no-renames "$base"; else git ls-files; fi
  git ls-files --others --exclude-standard
}

# changed_tests paths|pytest
changed_tests() { changed_paths | python3 -B .ci/changed_tests.py "$1" "${base:-none}"; }

# selects <stage> <path>...
selects() {
  local path pattern="@(${pattern_of[$1]})"
  # shellcheck disable=SC2053 # a pattern
  for path in "${@:2}"; do [[ -z $path || $path != $pattern ]] || return 0; done
  return 1
}

is_planned() { [ -n "${chosen[$1]:-}" ]; }
has_turn() { [[ ${turn_of[$1]} == */* ]] && ((turn % ${turn_of[$1]#*/} == ${turn_of[$1]%/*})); }

# Sets $planned and $total for the chosen stages.
add_up() {
  local stage
  planned=() total=$setup_cost
  for stage in "${stages[@]}"; do
    if is_planned "$stage" && ! is_planned "${contained_in[$stage]:-none}"; then
      planned+=("$stage") total=$((total + ${cost_of[$stage]}))
    fi
  done
}

# The stages of every turn and those of the changes, whatever they cost.
choose_required() {
  local stage text paths
  text=$(changed_tests pytest)
  cost_of[changed_cases]=$((20 * $(wc -w <<<"$text")))
  cost_of[lint_changed]=$(changed_paths |
    awk '/\.(cpp|cu)$/ { s += 30 } /\.(hpp|cuh)$/ { s += 4 } END { print 30 + s }')
  text=$(changed_tests paths)
  mapfile -t paths <<<"$text"
  for stage in "${stages[@]}"; do
    if [ "${turn_of[$stage]}" = 0/1 ] || selects "$stage" "${paths[@]}"; then chosen[$stage]=1; fi
  done
}

# A stage that will be skipped for lack of a GPU takes nothing from the budget.
discount_gpu_stages() {
  local stage
  if has_gpus || can_emulate; then return; fi
  for stage in "${stages[@]}"; do
    case $stage in
      cuda_headers* | cuda_oldest | cuda_newest) ;;
      cuda_* | gpu_bundle | *_gpu* | *_nvidia) cost_of[$stage]=0 ;;
    esac
  done
}

# Adds this turn's stages as far as the budget allows, and sets $postponed to the others.
choose_rotation() {
  local stage
  postponed=()
  for stage in "${stages[@]}"; do
    if is_planned "$stage" || ! has_turn "$stage"; then continue; fi
    chosen[$stage]=1
    add_up
    if ((total > budget)); then chosen[$stage]='' postponed+=("$stage"); fi
  done
}

# make_plan default|slice|extras|all: sets $planned and $postponed, and prints them.
make_plan() {
  local stage total
  chosen=() postponed=()
  for stage in "${stages[@]}"; do
    case $1:${turn_of[$stage]} in
      all:* | extras:*/"$cycle") chosen[$stage]=1 ;;
      slice:0/1) ;;
      slice:*) if has_turn "$stage"; then chosen[$stage]=1; fi ;;
    esac
  done
  chosen[changed_cases]=''
  if [ "$1" = default ]; then
    [ -n "$base" ] || echo 'WARNING: the commit in .ci/base is unknown, so every file counts as new'
    discount_gpu_stages
    choose_required
    choose_rotation
  fi
  add_up
  printf '######## %s run: turn %d, base %.7s\n' "$1" "$turn" "${base:-unknown}"
  printf '%s\n' "${planned[*]}" "about $total CPU-seconds" | fold -s -w 100
  print_postponed
}

print_postponed() {
  [ "${#postponed[@]}" -gt 0 ] || return 0
  echo "POSTPONED, since the changes use up the budget. To catch up: bash .ci/run ${postponed[*]}"
}

# Checks the tables: every turn fits the budget, and every test and source file selects a stage.
schedule() {
  local stage path total turn
  read_table
  for ((turn = 0; turn < cycle; turn++)); do
    chosen=()
    for stage in "${stages[@]}"; do
      is_stage "$stage" || refuse "the table names $stage, which is no stage"
      if has_turn "$stage"; then chosen[$stage]=1; fi
    done
    add_up
    echo "turn $turn: about $total CPU-seconds"
    ((total <= default_budget)) || refuse "turn $turn exceeds the budget"
  done
  while read -r path; do
    for stage in "${stages[@]}"; do
      # The stage tidy runs no code.
      if [ "$stage" != tidy ] && selects "$stage" "$path"; then continue 2; fi
    done
    refuse "no stage in .ci/plan.sh or .ci/sources.sh runs when $path changes"
  done < <(git ls-files -co --exclude-standard 'tests/*test_*' 'tests/*.sh' ':!tests/fixtures' &&
    source_files)
}
