# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. The stages that run CUDA programs: on this machine's GPUs, or else under an
# emulator if its sources are there.
: "${jobs:?}"
emulator=${SCAPE_CUDA_EMULATOR:-../shared/gpuless}

# Under the emulator, the further examples and benchmarks are extras, and so are the cases of
# tests/compat on CUDA.
cuda_targets="$(find tests/{cuda,nccl} -maxdepth 1 -name 'test_*.cu' -not -name '*_compat_*' \
  -printf '%p ' | sed -E 's,tests/([a-z]+)/test_([a-z_]+)\.cu,\1_\2,g') nccl_restored compose_nccl"

# Sets $emulated, and builds the emulator if it is needed. Fails if nothing can run.
find_devices() {
  emulated=false
  [[ $(nvidia-smi --list-gpus 2>/dev/null) != GPU* ]] || return 0
  if ! command -v nvcc >/dev/null || [ ! -f "$emulator/CMakeLists.txt" ]; then
    skip "needs a GPU, or nvcc and an emulator of CUDA in $emulator"
    return 1
  fi
  # `set -e` does not hold in a function whose status is tested.
  cmake -S "$emulator" -B build/emulator -G Ninja -DGPULESS_TESTS=OFF -DCMAKE_BUILD_TYPE=Release \
    "-DCMAKE_CXX_FLAGS_RELEASE=-O2 $(less_gc)" \
    "-DCMAKE_PROJECT_INCLUDE=$PWD/.ci/emulator_headers.cmake" || exit
  cmake --build build/emulator --parallel "$jobs" || exit
  # shellcheck disable=SC2034 # .ci/run prints it
  emulated=true verdict='passed under the emulator'
}

# gpu gpu-test|gpu-bench <targets>: all targets if there are none.
gpu() (
  export SCAPE_CMAKE_OPTIONS=-DSCAPE_WERROR=ON SCAPE_OUT=build/gpu-reports SCAPE_GPU_TARGETS=$2
  export CUDAFLAGS=${CUDAFLAGS:-}
  [ -z "$(less_gc)" ] || CUDAFLAGS+=" -Xcompiler=$(less_gc)"
  $emulated || exec sh cmake/bootstrap.sh "$1"
  # Lets every sleep last up to 0.5 ms longer. Ranks poll their streams between short sleeps, which
  # takes the cores from the emulated kernels that they wait for.
  echo 500000 >/proc/self/timerslack_ns || :
  build/emulator/bin/gpuless run sh cmake/bootstrap.sh "$1"
)

# emulate <targets> <schedule> <devices> <ctest options>: on N devices a test has up to N ranks.
emulate() {
  printf '#### %s schedule, %s devices, %s\n' "${@:2}"
  local -x GPULESS_RACECHECK=2 GPULESS_LEAKCHECK=1 GPULESS_STRICT_STAGING=1
  local -x GPULESS_SCHEDULE=$2 GPULESS_DEVICES=$3 SCAPE_CTEST_OPTIONS=$4
  # The failure tests provoke what the emulator reports.
  [ "$4" = '--label-regex failure' ] || local -x GPULESS_ERROR_EXITCODE=9
  gpu gpu-test "$1"
}

# test_once <targets>: the lazy schedule of the streams shows a forgotten wait every time.
test_once() {
  emulate "$1" lazy 4 '--label-exclude failure|example'
  emulate "$1" lazy 4 '--label-regex failure'
}

# smoke_benchmarks <targets>
smoke_benchmarks() {
  SCAPE_BENCH_ELEMENTS=5000 SCAPE_BENCH_CALLS=1 GPULESS_DEVICES=2 gpu gpu-bench "$1"
}

cuda_build() {
  find_devices || return 0
  SCAPE_CTEST_OPTIONS=--show-only gpu gpu-test "$cuda_targets cuda_bench_collectives"
}

cuda_extras_build() {
  find_devices || return 0
  SCAPE_CTEST_OPTIONS=--show-only gpu gpu-test "$cuda_targets cuda_tests cuda_benchmarks"
}

cuda_tests() {
  find_devices || return 0
  if $emulated; then
    SCAPE_TEST_SAMPLE=4 test_once "$cuda_targets"
    emulate "$cuda_targets" lazy 2 '--label-regex example'
  else
    gpu gpu-test ''
  fi
  smoke_benchmarks cuda_bench_collectives
}

# Whole sweeps, further numbers of devices and schedules, and all examples and benchmarks.
cuda_tests_extras() {
  find_devices || return 0
  local run
  if $emulated; then
    emulate '' lazy 4 '--label-regex cuda'
    for run in lazy:8 lazy:1 eager:2 "random:$RANDOM:3"; do
      # Kernels on one stream depend on neither.
      emulate '' "${run%:*}" "${run##*:}" '--label-exclude cuda|failure|example'
    done
    for run in lazy eager "random:$RANDOM"; do emulate '' "$run" 4 '--label-regex failure'; done
    emulate '' lazy 4 '--label-regex example'
  fi
  smoke_benchmarks ''
}

# Only the tests of earlier releases' names. cuda_tests and its extras have them too.
cuda_compat() {
  find_devices || return 0
  local targets='nccl_compat nccl_restored'
  if $emulated; then test_once "$targets"; else gpu gpu-test "$targets"; fi
}
