# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=sh
# The commands gpu-test and gpu-bench. bootstrap.sh reads this file and provides say, fail,
# install_packages, configure, build and the variables below. See docs/testing.md.
: "${source:?}" "${jobs:?}" "${build_tools:?}" "${example_libraries:?}"
gpu_build=$source/build/gpu
gpu_tools=$source/build/gpu-tools

# install_wheels <folder> <requirement>...: for tools that distributions have only in old versions.
install_wheels() {
  into=$gpu_tools/$1
  shift
  [ ! -f "$into/complete" ] || return 0
  python3 -m pip --version >/dev/null 2>&1 || install_packages python3-pip
  say "installing $* into $into"
  python3 -m pip install --quiet --upgrade --only-binary :all: --target "$into" "$@" ||
    fail "pip could not install $*"
  : >"$into/complete"
}

find_cmake() {
  version=$(cmake --version 2>/dev/null | awk -F '[ .]' 'NR == 1 { print $3 * 100 + $4 }')
  [ "${version:-0}" -lt 325 ] || return 0
  install_wheels cmake 'cmake>=3.25,<4'
  PATH=$gpu_tools/cmake/cmake/data/bin:$PATH
}

# Sets $cuda_version, such as 1204 for 12.4.
is_supported_nvcc() {
  cuda_version=$("$1" --version 2>/dev/null | sed -n 's/.*release \([0-9.]*\).*/\1/p' |
    awk -F . '{ print $1 * 100 + $2 }')
  [ "${cuda_version:-0}" -ge 1204 ]
}

# Sets $nvcc and $cuda_version.
find_nvcc() {
  if [ -n "${CUDACXX:-}" ]; then
    is_supported_nvcc "$CUDACXX" || fail "CUDACXX=$CUDACXX is not nvcc 12.4 or later"
  fi
  for nvcc in "${CUDACXX:-nvcc}" "${CUDA_HOME:-/usr/local/cuda}/bin/nvcc"; do
    if is_supported_nvcc "$nvcc"; then return; fi
  done
  install_wheels cuda 'nvidia-cuda-nvcc==13.0.*' 'nvidia-nvvm==13.0.*' 'nvidia-cuda-crt==13.0.*' \
    'nvidia-cuda-runtime==13.0.*' 'nvidia-cuda-cccl==13.0.*'
  # Wheels cannot hold the symbolic links that nvcc and the linker look for.
  ln -sfn lib "$gpu_tools/cuda/nvidia/cu13/lib64"
  ln -sf libcudart.so.13 "$gpu_tools/cuda/nvidia/cu13/lib/libcudart.so"
  nvcc=$gpu_tools/cuda/nvidia/cu13/bin/nvcc cuda_version=1300
}

installed_nccl() {
  set -- --fresh -S "$source/cmake/find_nccl" -B "$gpu_build/find_nccl"
  if command -v ninja >/dev/null; then set -- "$@" -G Ninja; fi
  cmake "$@" "-DCUDAToolkit_ROOT=$toolkit" 2>/dev/null | sed -n 's/^-- NCCL //p'
}

# Sets $nccl to the version and the library's path.
find_nccl() {
  nccl=$(installed_nccl)
  case $nccl in *" in ${NCCL_ROOT:-}"*) return ;; esac
  [ -z "${NCCL_ROOT:-}" ] || fail "NCCL_ROOT=$NCCL_ROOT does not hold NCCL 2.27 or later"
  wheel=nccl-cu$((cuda_version / 100))
  install_wheels "$wheel" "nvidia-$wheel==2.28.*"
  export NCCL_ROOT="$gpu_tools/$wheel/nvidia/nccl"
  ln -sf libnccl.so.2 "$NCCL_ROOT/lib/libnccl.so"
  nccl=$(installed_nccl)
  # An older NCCL on the library path must not win; an emulator's must.
  $emulated || export LD_LIBRARY_PATH="$NCCL_ROOT/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
}

# Sets $toolkit, $architectures and $emulated. Asks the CUDA runtime, not nvidia-smi, so that
# CUDA_VISIBLE_DEVICES, a driver that is too old, and an emulator all count.
list_devices() {
  toolkit=$("$nvcc" --dryrun -c none.cu 2>&1 | sed -n 's/^#\$ _HERE_=\(.*\)\/bin$/\1/p')
  "$nvcc" -std=c++20 -cudart shared --no-device-link "-I$source/tests" \
    -Xlinker "--enable-new-dtags,-rpath,$toolkit/lib64:$toolkit/lib" "$source/cmake/list_devices.cpp" -ldl \
    -o "$gpu_build/list_devices" || fail "$nvcc cannot build a program"
  say devices
  devices=$("$gpu_build/list_devices") ||
    fail 'no usable CUDA device (scape needs NVIDIA driver 530 or later, and 580 with CUDA 13)'
  printf '%s\n' "$devices"
  case $devices in
    *', emulated') emulated=true suffix=-virtual ;;
    *) emulated=false suffix= ;;
  esac
  architectures=$(printf '%s\n' "$devices" | sed "s/.*, sm_\([0-9]*\),.*/\1$suffix/" | sort -u |
    paste -s -d ';' -)
  if ! $emulated && command -v nvidia-smi >/dev/null; then
    { nvidia-smi && nvidia-smi topo -m; } || say 'nvidia-smi failed'
  fi
}

prepare_gpu_build() {
  say "$(date -u '+%Y-%m-%d %H:%M UTC'), $(uname -sm)," \
    "commit $(git -C "$source" describe --always --dirty 2>/dev/null || echo unknown)"
  # shellcheck disable=SC2086 # lists of packages
  install_packages $build_tools $example_libraries doctest-dev libbenchmark-dev
  find_nvcc
  list_devices
  find_cmake
  find_nccl
  say "nvcc $("$nvcc" --version | sed -n 's/.*, V//p'), NCCL $nccl"
  # Under an emulator the host code's speed does not matter, and -O0 compiles sooner.
  if $emulated; then level=-O0; else level=-O2; fi
  # CMake reads CUDACXX only once, so another toolkit needs a new cache.
  export CUDACXX="$toolkit/bin/nvcc"
  if [ "$(cat "$gpu_build/toolchain" 2>/dev/null)" != "$CUDACXX $nccl" ]; then
    rm -rf "$gpu_build/CMakeCache.txt" "$gpu_build/CMakeFiles"
    echo "$CUDACXX $nccl" >"$gpu_build/toolchain"
  fi
  # shellcheck disable=SC2086 # a list of options
  configure "$gpu_build" -DSCAPE_CUDA=ON -DSCAPE_TEST_PACKAGE=OFF -DSCAPE_FETCH_DEPENDENCIES=ON \
    -DSCAPE_REQUIRE_DEPENDENCIES=ON "-DCUDAToolkit_ROOT=$toolkit" \
    "-DCMAKE_CUDA_ARCHITECTURES=$architectures" -DCMAKE_CUDA_RUNTIME_LIBRARY=Shared \
    -DCMAKE_EXE_LINKER_FLAGS=-Wl,--enable-new-dtags "-DCMAKE_CUDA_FLAGS_RELEASE=$level" \
    "-DCMAKE_CXX_FLAGS_RELEASE=$level" ${SCAPE_CMAKE_OPTIONS:-}
}

summarize_cases() {
  say 'summary of the test cases'
  grep -E '^\[case (FAILED|skipped|partly skipped)\]' "$1" | sort
  for verdict in passed 'partly skipped' skipped FAILED; do
    printf '%5d %s\n' "$(grep -c "^\[case $verdict\]" "$1")" "$verdict"
  done
}

gpu_test() {
  # shellcheck disable=SC2086 # a list of targets
  build "$gpu_build" --target ${SCAPE_GPU_TARGETS:-cuda_tests}
  parallel=$jobs
  if ! $emulated; then
    # NCCL jobs that share devices can block each other, and NCCL takes seconds to connect.
    parallel=1
    export SCAPE_TEST_NCCL_DEADLINE_MS="${SCAPE_TEST_NCCL_DEADLINE_MS:-20000}"
  fi
  say 'running the tests'
  log=$gpu_build/Testing/Temporary/LastTest.log status=0
  rm -f "$log"
  # shellcheck disable=SC2086 # a list of options
  ctest --test-dir "$gpu_build" --output-on-failure --no-tests=error --parallel "$parallel" \
    --label-regex '^(cuda|nccl)$' \
    --tests-regex "^($(echo "${SCAPE_GPU_TARGETS:-.}" | tr -s ' ' '|'))" \
    ${SCAPE_CTEST_OPTIONS:-} || status=$?
  if grep -qs '^\[case ' "$log"; then summarize_cases "$log"; fi
  [ "$status" -eq 0 ] || fail 'tests failed'
}

gpu_bench() {
  # shellcheck disable=SC2086 # a list of targets
  build "$gpu_build" --target ${SCAPE_GPU_TARGETS:-cuda_benchmarks}
  set -- --benchmark_counters_tabular=true
  if $emulated; then
    say 'the devices are emulated: sizes are small by default, and the times mean nothing'
    export SCAPE_BENCH_ELEMENTS="${SCAPE_BENCH_ELEMENTS:-20000}"
    export SCAPE_BENCH_CALLS="${SCAPE_BENCH_CALLS:-2}"
    set -- "$@" --benchmark_min_time=0.0001
  fi
  failed=
  for name in ${SCAPE_GPU_TARGETS:-$(cat "$gpu_build/bench/cuda/programs.txt")}; do
    say "running $name"
    CUDA_MODULE_LOADING=EAGER "$gpu_build/bench/cuda/$name" "$@" || failed="$failed $name"
  done
  [ -z "$failed" ] || fail "benchmarks failed:$failed"
}

# gpu_command gpu-test|gpu-bench: all output goes to the report too, whatever step fails.
gpu_command() {
  out=${SCAPE_OUT:-scape-gpu}
  mkdir -p "$out" "$gpu_build" || fail "cannot create $out and $gpu_build"
  report=$(CDPATH='' cd -- "$out" && pwd)/$1.txt
  success="== $1 succeeded"
  {
    prepare_gpu_build
    "gpu_${1#gpu-}"
    echo "$success"
  } 2>&1 | tee "$report"
  # POSIX sh has no pipefail.
  [ "$(tail -n 1 "$report")" = "$success" ] || fail "$1 failed; see $report"
  say "report: $report"
}
