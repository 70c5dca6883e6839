# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=sh
# The commands gpu-test and gpu-bench. bootstrap.sh reads this file and provides say, fail,
# install_packages, has_gloo, configure, build and the variables below. See docs/testing.md.
: "${source:?}" "${jobs:?}" "${build_tools:?}" "${example_libraries:?}"
gpu_build=$source/build/gpu
gpu_tools=$source/build/gpu-tools
wheel_tools='scikit-build-core>=1.2 nanobind>=3.1' # as in examples/pytorch/pyproject.toml
# "pytorch" stands for the PyTorch package and "programs" for all of C++; other targets are CMake's.
# shellcheck disable=SC2086 # a list of targets
targets=$(printf '%s\n' ${SCAPE_GPU_TARGETS:-programs pytorch})
programs=$(echo "$targets" | sed '/^pytorch$/d' | paste -s -d ' ' -)
if echo "$targets" | grep -qx programs; then programs=; fi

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
  install_wheels cuda 'cuda-toolkit[nvcc,cccl,cudart]==13.5.*'
  # Wheels cannot hold the symbolic links that nvcc and the linker look for.
  ln -sfn lib "$gpu_tools/cuda/nvidia/cu13/lib64"
  ln -sf libcudart.so.13 "$gpu_tools/cuda/nvidia/cu13/lib/libcudart.so"
  nvcc=$gpu_tools/cuda/nvidia/cu13/bin/nvcc cuda_version=1305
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
  install_wheels "$wheel" "nvidia-$wheel==2.32.*"
  export NCCL_ROOT="$gpu_tools/$wheel/nvidia/nccl"
  ln -sf libnccl.so.2 "$NCCL_ROOT/lib/libnccl.so"
  nccl=$(installed_nccl)
  # An older NCCL on the library path must not win; an emulator's must.
  ${emulated:-false} || export LD_LIBRARY_PATH="$NCCL_ROOT/lib${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
}

# Sets $toolkit, the folder of $nvcc's installation.
find_toolkit() {
  toolkit=$("$nvcc" ${CUDAHOSTCXX:+-ccbin "$CUDAHOSTCXX"} --dryrun -c none.cu 2>&1 |
    sed -n 's/^#\$ _HERE_=\(.*\)\/bin$/\1/p')
}

source_version() { git -C "$source" describe --always --dirty 2>/dev/null || echo unknown; }

# Sets $toolkit, $architectures and $emulated. Asks the CUDA runtime, not nvidia-smi, so that
# CUDA_VISIBLE_DEVICES, a driver that is too old, and an emulator all count.
list_devices() {
  set -- "$nvcc" ${CUDAHOSTCXX:+-ccbin "$CUDAHOSTCXX"}
  find_toolkit
  "$@" -std=c++20 -cudart shared --no-device-link "-I$source/tests" \
    -Xlinker "--enable-new-dtags,-rpath,$toolkit/lib64:$toolkit/lib" "$source/cmake/list_devices.cpp" -ldl \
    -o "$gpu_build/list_devices" ||
    fail "$nvcc cannot build a program; if it refuses this g++, name an older one in CUDAHOSTCXX"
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
  # NVIDIA's NCCL raises the emulated compute capability, which should not cause a second build.
  if $emulated && [ -n "${GPULESS_NCCL:-}" ]; then architectures=80-virtual; fi
  if ! $emulated && command -v nvidia-smi >/dev/null; then
    { nvidia-smi && nvidia-smi topo -m; } || say 'nvidia-smi failed'
  fi
}

find_gpu_tools() {
  say "$(date -u '+%Y-%m-%d %H:%M UTC'), $(uname -sm), commit $(source_version)"
  # shellcheck disable=SC2086 # lists of packages
  install_packages $build_tools $example_libraries doctest-dev libbenchmark-dev
  find_nvcc
  list_devices
}

configure_programs() {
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
    "-DCMAKE_CXX_FLAGS_RELEASE=$level" "-DSCAPE_GLOO=$(has_gloo)" ${SCAPE_CMAKE_OPTIONS:-}
}

summarize_cases() {
  say 'summary of the test cases'
  grep -E '^\[case (FAILED|skipped|partly skipped)\]' "$1" | sort
  for verdict in passed 'partly skipped' skipped FAILED; do
    printf '%5d %s\n' "$(grep -c "^\[case $verdict\]" "$1")" "$verdict"
  done
}

# in_parts <python> test|bench <part>...: runs parts as the bundle does, with the programs built here.
in_parts() (
  interpreter=$1
  shift
  set -- "$@" --programs "$gpu_build" --out "${report%/*}/parts"
  if $emulated; then
    find_torch_emulator || :
    set -- "$@" --tiny --emulator "$gpuless"
    unset LD_PRELOAD
  fi
  cd "$source" && "$interpreter" -m bench.gpu "$@"
)

programs_test() {
  # shellcheck disable=SC2086 # a list of targets
  build "$gpu_build" --target ${programs:-cuda_tests}
  [ "${SCAPE_BUILD_ONLY:-0}" != 1 ] || return 0
  parallel=$jobs
  set --
  if ! $emulated; then
    # NCCL jobs that share devices can block each other, and NCCL takes seconds to connect.
    parallel=1
    export SCAPE_TEST_NCCL_DEADLINE_MS="${SCAPE_TEST_NCCL_DEADLINE_MS:-20000}"
  elif [ -n "${GPULESS_NCCL:-}" ]; then
    export SCAPE_TEST_NCCL_DEADLINE_MS="${SCAPE_TEST_NCCL_DEADLINE_MS:-10000}"
  else
    say "nccl_processes is left out: it needs NVIDIA's NCCL, which GPULESS_NCCL names"
    set -- --exclude-regex '^nccl_processes'
  fi
  say 'running the tests'
  log=$gpu_build/Testing/Temporary/LastTest.log status=0
  rm -f "$log"
  # shellcheck disable=SC2086 # a list of options
  ctest --test-dir "$gpu_build" --output-on-failure --no-tests=error --parallel "$parallel" \
    --label-regex '^(cuda|nccl|nvidia)$' "$@" \
    --tests-regex "^($(echo "${programs:-.}" | tr -s ' ' '|'))" \
    ${SCAPE_CTEST_OPTIONS:-} || status=$?
  if grep -qs '^\[case ' "$log"; then summarize_cases "$log"; fi
  if [ -z "$programs" ] && [ "$(printf '%s\n' "$devices" | grep -c ', sm_')" -eq 1 ]; then
    say 'running the tests of several ranks again, on the shared device'
    in_parts python3 test steps processes || status=$?
  fi
  [ "$status" -eq 0 ] || fail 'tests failed'
}

programs_bench() {
  # shellcheck disable=SC2086 # a list of targets
  build "$gpu_build" --target ${programs:-cuda_benchmarks}
  set -- --benchmark_counters_tabular=true
  if $emulated; then
    say 'the devices are emulated: sizes are small by default, and the times mean nothing'
    export SCAPE_BENCH_ELEMENTS="${SCAPE_BENCH_ELEMENTS:-20000}"
    export SCAPE_BENCH_CALLS="${SCAPE_BENCH_CALLS:-2}"
    set -- "$@" --benchmark_min_time=0.0001
  fi
  failed=
  for name in ${programs:-$(cat "$gpu_build/bench/cuda/programs.txt")}; do
    say "running $name"
    CUDA_MODULE_LOADING=EAGER "$gpu_build/bench/cuda/$name" "$@" || failed="$failed $name"
  done
  [ -z "$failed" ] || fail "benchmarks failed:$failed"
}

# install_python <pip argument>...: sets $python to that of a virtual environment with torch. If
# python3 has torch for CUDA, the environment sees python3's packages, and pip adds what they lack.
install_python() {
  environment=$gpu_tools/python
  python=$environment/bin/python
  install_packages python3-venv python3-dev
  origin=$(python3 -c 'import sys; print(sys.executable, sys.version)
sys.exit(sys.version_info < (3, 12, 3))') || fail 'install Python 3.12.3 or later, as python3'
  if [ "$(cat "$environment/origin" 2>/dev/null)" != "$origin" ]; then
    python3 -m venv --clear "$environment" || fail "python3 cannot create $environment"
    echo "$origin" >"$environment/origin"
  fi
  python3 -c 'import sys, torch
if torch.version.cuda: print(*(p for p in sys.path if p.endswith("-packages")), sep="\n")' 2>/dev/null \
    >"$("$python" -c 'import site; print(site.getsitepackages()[0])')/python3.pth" || :
  say "installing what is missing of torch numpy $* into $environment"
  "$python" -m pip install --quiet --disable-pip-version-check 'torch>=2.7' numpy "$@" ||
    fail "pip could not install torch numpy $*"
}

# Sets $gpuless, the emulator's launcher, which lies beside its libraries. Fails without its part for torch.
find_torch_emulator() {
  runtime=$(ldd "$gpu_build/list_devices" | grep -o '/[^ ]*/libcudart[^ ]*' | head -n 1)
  gpuless=${runtime%/*}/../bin/gpuless
  "$gpuless" torch true 2>/dev/null
}

# on_devices <command>...
on_devices() { if $emulated; then "$gpuless" torch "$@"; else "$@"; fi; }

# Sets $gpus.
count_torch_gpus() {
  "$python" -c 'import torch; print("== torch", torch.__version__, "for CUDA", torch.version.cuda)'
  gpus=$(on_devices "$python" -c 'import torch; torch.cuda.init(); print(torch.cuda.device_count())') ||
    fail 'this torch cannot use the GPUs: install one that suits the driver for python3, and' \
      "remove $environment"
}

# prepare_pytorch <pip argument>...
prepare_pytorch() {
  runtime=Static
  if $emulated; then
    runtime=Shared
    unset LD_BIND_NOW # torch names functions that the emulator lacks
  fi
  # shellcheck disable=SC2086 # a list of requirements
  install_python $wheel_tools "$@"
  count_torch_gpus
  say "building the PyTorch package for $architectures, the first time for minutes"
  # Without isolation and with a folder for each toolkit, the next command reuses this build.
  folder=$environment/build-$(echo "$toolkit $cuda_version" | cksum | cut -d ' ' -f 1)
  CUDACXX=$toolkit/bin/nvcc CMAKE_BUILD_PARALLEL_LEVEL=$jobs "$python" -m pip install --verbose \
    --disable-pip-version-check --no-deps --force-reinstall "$source/examples/pytorch" \
    --no-build-isolation "--config-settings=build-dir=$folder" \
    --config-settings=cmake.define.SCAPE_CUDA=ON \
    "--config-settings=cmake.define.nanobind_DIR=$("$python" -m nanobind --cmake_dir)" \
    "--config-settings=cmake.define.CUDAToolkit_ROOT=$toolkit" \
    "--config-settings=cmake.define.CMAKE_CUDA_ARCHITECTURES=$architectures" \
    "--config-settings=cmake.define.CMAKE_CUDA_RUNTIME_LIBRARY=$runtime" \
    >"$gpu_build/pytorch.log" 2>&1 || {
    tail -n 60 "$gpu_build/pytorch.log"
    fail "the PyTorch package could not be built; see $gpu_build/pytorch.log"
  }
}

# install_suite <folder in tests>: what it needs beyond tests/frameworks.
install_suite() {
  case $1 in
    megatron_core | torchft) set -- -r "$source/tests/$1/requirements.txt" ;;
    torchtitan) set -- --no-deps -r "$source/tests/$1/requirements.txt" ;;
    *) return 0 ;;
  esac
  "$python" -m pip install --quiet --disable-pip-version-check "$@"
}

pytorch_test() {
  prepare_pytorch -r "$source/tests/frameworks/requirements.txt"
  failed='' marks=gpu
  if $emulated && [ -z "${GPULESS_NCCL:-}" ]; then marks='gpu and not nvidia'; fi
  for suite in pytorch frameworks megatron_core torchft torchtitan; do
    say "running tests/$suite"
    status=0
    # shellcheck disable=SC2086 # a list of options
    install_suite $suite &&
      on_devices "$python" -m pytest -m "$marks" -rfEs "$source/tests/$suite" ${SCAPE_PYTEST_OPTIONS:-} ||
      status=$?
    # With 5, the options or the slice have selected nothing in this suite.
    case $status:${SCAPE_PYTEST_OPTIONS:-}${SCAPE_TEST_SLICE:-} in
      0:* | 5:?*) ;;
      *) failed="$failed tests/$suite" ;;
    esac
  done
  [ -z "$failed" ] || fail "tests failed in$failed"
}

pytorch_bench() {
  prepare_pytorch
  status=0
  in_parts "$python" bench step topk call || status=$?
  say 'running bench.step'
  size=$(((${SCAPE_BENCH_ELEMENTS:-268435456} + 1048575) / 1048576))
  # shellcheck disable=SC2086 # a list of options
  PYTHONPATH=$source${PYTHONPATH:+:$PYTHONPATH} "$python" -m bench.step --device cuda --size "$size" \
    --ranks "${SCAPE_BENCH_RANKS:-$gpus}" ${SCAPE_STEP_OPTIONS:-} || fail 'bench.step failed'
  [ "$status" -eq 0 ] || fail 'bench.gpu failed'
}

# attempt <command>...: in a subshell, so that a failure does not keep the next part from running,
# and torch does not load the NCCL that find_nccl has put on the library path.
attempt() {
  set +e # within `||`, the subshell could not turn it on again
  (
    set -e
    "$@"
  )
  failures=$((failures + $?))
  set -e
}

run_programs() {
  configure_programs
  "programs_$1"
}

# run_parts test|bench
run_parts() {
  failures=0
  if [ "$targets" != pytorch ]; then attempt run_programs "$1"; fi
  if ! echo "$targets" | grep -qx pytorch; then
    say 'the PyTorch package is skipped: SCAPE_GPU_TARGETS does not name pytorch'
  elif $emulated && [ "$1" = bench ]; then
    say 'the PyTorch package is skipped: its times on emulated devices mean nothing'
  elif $emulated && ! find_torch_emulator; then
    say 'the PyTorch package is skipped: the emulator was built without GPULESS_TORCH'
  else
    attempt "pytorch_$1"
  fi
  [ "$failures" -eq 0 ] || exit 1
}

# gpu_command gpu-test|gpu-bench: all output goes to the report too, whatever step fails.
gpu_command() {
  out=${SCAPE_OUT:-scape-gpu}
  mkdir -p "$out" "$gpu_build" || fail "cannot create $out and $gpu_build"
  report=$(CDPATH='' cd -- "$out" && pwd)/$1.txt
  success="== $1 succeeded"
  {
    find_gpu_tools
    run_parts "${1#gpu-}"
    echo "$success"
  } 2>&1 | tee "$report"
  # POSIX sh has no pipefail.
  [ "$(tail -n 1 "$report")" = "$success" ] || fail "$1 failed; see $report"
  say "report: $report"
}
