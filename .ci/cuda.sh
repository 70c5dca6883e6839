# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. The stages that compile CUDA programs, and run them on this machine's GPUs, or
# else under an emulator if its sources are there.
: "${jobs:?}" "${seed:?}"
emulator=${SCAPE_CUDA_EMULATOR:-../shared/gpuless}
# Only the stages for NVIDIA's NCCL pass it on to the emulator.
named_nccl=${GPULESS_NCCL:-}
unset GPULESS_NCCL

has_nvcc() {
  command -v nvcc >/dev/null && return
  skip 'needs nvcc'
  return 1
}

# Each public header compiles alone, for nvcc's default architecture, without a warning.
cuda_headers() {
  has_nvcc || return 0
  local header unit
  mkdir -p build/cuda_headers
  find include -name '*.cuh' -not -path '*/detail/*' -printf '%P\n' | while read -r header; do
    unit=build/cuda_headers/${header//\//_}.cu
    echo "#include <$header>" >"$unit"
    echo "$unit -o $unit.o"
  done | xargs -t -P "$jobs" -L 1 nvcc -std=c++20 -Werror=all-warnings -Iinclude -c
}

# A project that enables CUDA after it has found scape, in an installation or in the sources.
cuda_consumer() {
  has_nvcc || return 0
  local -x CXXFLAGS='-Wall -Wextra -Werror'
  configure_package
  consume installed_package -DWITH_NVCC=ON
  consume fetch_content -DWITH_NVCC=ON
}

# build_with_cuda <folder in build> <nvcc> <host compiler> <NCCL's folder> <flags of nvcc>
# It compiles and links what users do. Nothing is run.
build_with_cuda() {
  "$2" --version | grep release
  ln -sf libnccl.so.2 "$4/lib/libnccl.so"
  cmake -S tests/cuda_versions -B "build/$1" -G Ninja -DCMAKE_CUDA_ARCHITECTURES=90-real \
    "-DCMAKE_CUDA_COMPILER=$2" "-DCMAKE_CUDA_HOST_COMPILER=$3" "-DNCCL_ROOT=$4" "-DCMAKE_CUDA_FLAGS=$5"
  cmake --build "build/$1" --parallel "$jobs"
}

# The oldest supported CUDA and NCCL. That nvcc refuses GCC 14 and later.
cuda_oldest() {
  local tools=${SCAPE_OLDEST_TOOLS:-$PWD/build/cuda_oldest_tools}
  if ! command -v micromamba >/dev/null; then
    skip 'needs micromamba'
    return
  fi
  if [ ! -f "$tools/complete" ]; then
    # cuda-nvcc-impl is cuda-nvcc without conda's host compiler.
    micromamba create --quiet --yes --prefix "$tools/toolkit" --override-channels \
      --channel conda-forge cuda-version=12.4 cuda-nvcc-impl=12.4 cuda-nvtx-dev=12.4
    python3 -m venv "$tools/env"
    "$tools/env/bin/pip" install --quiet --upgrade --no-deps --only-binary :all: \
      --target "$tools/nccl" nvidia-nccl-cu12==2.19.3
    touch "$tools/complete"
  fi
  sh cmake/bootstrap.sh install g++-12
  build_with_cuda cuda_oldest "$tools/toolkit/bin/nvcc" g++-12 "$tools/nccl/nvidia/nccl" \
    '-O0 -DSCAPE_TEST_OLDEST'
}

# The newest CUDA and NCCL, with the default g++ as the host compiler.
cuda_newest() {
  local tools=$PWD/build/cuda_newest_tools
  python3 -m venv "$tools/env"
  [ -d "$tools/nvidia" ] || "$tools/env/bin/pip" install --quiet --only-binary :all: \
    --target "$tools" 'cuda-toolkit[nvcc,cccl,cudart,nvtx]' nvidia-nccl-cu13
  # Wheels cannot hold the symbolic links that nvcc and the linker look for.
  ln -sfn lib "$tools/nvidia/cu13/lib64"
  ln -sf libcudart.so.13 "$tools/nvidia/cu13/lib/libcudart.so"
  build_with_cuda cuda_newest "$tools/nvidia/cu13/bin/nvcc" g++ "$tools/nvidia/nccl" -O0
}

has_gpus() { [[ $(nvidia-smi --list-gpus 2>/dev/null) == GPU* ]]; }
can_emulate() { command -v nvcc >/dev/null && [ -f "$emulator/CMakeLists.txt" ]; }

# build_emulator <cmake argument>...: a stage in the background may be doing the same.
# shellcheck disable=SC2120 # python.sh passes one
build_emulator() (
  local arch=
  if grep -qw avx2 /proc/cpuinfo; then arch=x86-64-v3; fi
  exec 9>build/emulator.lock && flock 9 &&
    cmake -S "$emulator" -B build/emulator -G Ninja -DGPULESS_TESTS=OFF -DCMAKE_BUILD_TYPE=Release \
      "-DCMAKE_CXX_FLAGS_RELEASE=-O2 $(less_gc)" "-DGPULESS_VM_ARCH=$arch" \
      "-DCMAKE_PROJECT_INCLUDE=$PWD/.ci/emulator_headers.cmake" "$@" &&
    cmake --build build/emulator --parallel "$jobs"
)

# Sets $emulated, and builds the emulator if it is needed. Fails if nothing can run.
find_devices() {
  emulated=false
  if has_gpus; then return; fi
  if ! can_emulate; then
    skip "needs a GPU, or nvcc and an emulator of CUDA in $emulator"
    return 1
  fi
  build_emulator || exit # `set -e` does not hold in a function whose status is tested
  # shellcheck disable=SC2034 # .ci/run prints it
  emulated=true verdict='passed under the emulator'
}

# For the stages that add nothing on real GPUs.
needs_emulator() {
  find_devices || return
  $emulated && return
  # shellcheck disable=SC2034 # .ci/run prints it
  verdict='not needed: other stages run these tests on the GPUs'
  return 1
}

# gpuless run|torch <command>...
gpuless() (
  # Lets every sleep last up to 0.5 ms longer. Ranks poll their streams between short sleeps, which
  # takes the cores from the emulated kernels that they wait for.
  echo 500000 >/proc/self/timerslack_ns || :
  exec build/emulator/bin/gpuless "$@"
)

# gpu gpu-test|gpu-bench <targets>
gpu() (
  export SCAPE_CMAKE_OPTIONS=-DSCAPE_WERROR=ON SCAPE_OUT=build/gpu-reports SCAPE_GPU_TARGETS=$2
  export CUDAFLAGS=${CUDAFLAGS:-}
  [ -z "$(less_gc)" ] || CUDAFLAGS+=" -Xcompiler=$(less_gc)"
  $emulated || exec sh cmake/bootstrap.sh "$1"
  gpuless run sh cmake/bootstrap.sh "$1"
)

# sources_in <folder> <argument of find>...: the targets of its tests.
sources_in() {
  find "tests/$1" -maxdepth 1 -name 'test_*.cu' "${@:2}" -printf '%f ' |
    sed -E "s/test_([a-z0-9_]+)\.cu/$1_\1/g"
}

# What cuda_build makes for each stage. The name of a test starts with that of its target.
declare -A targets_of=(
  [cuda_optimizer]=nccl_sparse_optimizer
  [cuda_processes]=nccl_processes
  [cuda_sites]=nccl_sites
  [cuda_steps]=$(sources_in nccl -name 'test_sparse_*' -not -name test_sparse_optimizer.cu)
  [cuda_communicator]=$(sources_in nccl -not -regex '.*/test_\(sparse_.*\|processes.cu\|sites.cu\)')
  [cuda_kernels]=$(sources_in cuda)
  [cuda_compose]=compose_nccl
  [cuda_schedules]=$(sources_in nccl -not -regex '.*/test_\(processes.cu\|sites.cu\)')
  [cuda_examples]='nccl_multi_gpu overlap_nccl basis_rotation_nccl c_interface_nccl c_train_nccl'
  [cuda_recovery]='paci_nccl paci_reference regroup_nccl two_sites_gpu c_interface_staged'
  [cuda_benchmarks]=cuda_benchmarks
)

emulator_build() { find_devices || return 0; }

cuda_build() {
  find_devices || return 0
  SCAPE_BUILD_ONLY=1 gpu gpu-test "${cuda_targets:?}"
}

# device_tests <targets> <ctest argument>...: the emulator's many runs do not configure again.
device_tests() {
  local command=(ctest --test-dir build/gpu --output-on-failure --no-tests=error
    --label-regex '^(cuda|nccl|nvidia)$' --tests-regex "^($(xargs <<<"$1" | tr ' ' '|'))" "${@:2}")
  if $emulated; then
    gpuless run "${command[@]}" --parallel "$jobs"
    grep -E '^\[case (partly )?skipped\]' build/gpu/Testing/Temporary/LastTest.log || :
  else
    SCAPE_CTEST_OPTIONS=${*:2} gpu gpu-test "$1"
  fi
}

# on_stand_in <schedule> <devices> <command>...: with the emulator's own NCCL and all its checks. On
# N devices a test has up to N ranks.
on_stand_in() {
  printf '#### %s schedule, %s devices: %s\n' "$1" "$2" "${*:3}"
  local -x GPULESS_RACECHECK=2 GPULESS_LEAKCHECK=1 GPULESS_STRICT_STAGING=1
  local -x GPULESS_SCHEDULE=$1 GPULESS_DEVICES=$2
  sampled 4 "${@:3}"
}

# with_nccl <library> <command>...: the race and leak checks cannot follow NVIDIA's NCCL.
with_nccl() {
  local -x GPULESS_NCCL=${named_nccl:-$1} NCCL_SOCKET_IFNAME=lo GPULESS_SMS=1
  local -x GPULESS_RACECHECK=0 GPULESS_LEAKCHECK=0
  [ -f "$GPULESS_NCCL" ] || refuse "NVIDIA's NCCL is not at '$GPULESS_NCCL'; set GPULESS_NCCL"
  printf '#### on %s: %s\n' "$GPULESS_NCCL" "${*:2}"
  "${@:2}"
}

# on_nvidia <devices> <command>...: with the NCCL that the programs were linked against.
on_nvidia() {
  local library
  if $emulated; then
    library=$(sed -n 's/^NCCL_LIBRARY:[A-Z]*=//p' build/gpu/CMakeCache.txt)
    GPULESS_DEVICES=$1 with_nccl "${library%/*}/libnccl.so.2" "${@:2}"
  else
    "${@:2}"
  fi
}

# healthy_tests <targets> [<further label to leave out>]: any report of the emulator fails them.
healthy_tests() {
  GPULESS_ERROR_EXITCODE=9 device_tests "$1" --label-exclude "failure|example|nvidia${2:+|$2}"
}

# failure_tests <targets>: these provoke what the emulator reports. Not every target has some.
failure_tests() { device_tests "$1" --label-regex failure --label-exclude nvidia --no-tests=ignore; }

# example_tests <targets> <ctest argument>...
example_tests() { GPULESS_ERROR_EXITCODE=9 device_tests "$@" --label-regex example; }

# test_once <stage> [<devices>]: the lazy schedule of the streams shows a forgotten wait every time.
test_once() {
  find_devices || return 0
  if $emulated; then
    on_stand_in lazy "${2:-4}" healthy_tests "${targets_of[$1]}"
    on_stand_in lazy "${2:-4}" failure_tests "${targets_of[$1]}"
  else
    device_tests "${targets_of[$1]}"
  fi
}

cuda_optimizer() { test_once cuda_optimizer; }
cuda_steps() { test_once cuda_steps; }
cuda_communicator() { test_once cuda_communicator 9; } # Nine ranks take more channels.
cuda_kernels() { test_once cuda_kernels; }

cuda_processes() {
  find_devices || return 0
  sampled 24 on_nvidia 4 device_tests nccl_processes --label-regex nvidia
}

# NCCL within two sites, and the host between them.
cuda_sites() {
  find_devices || return 0
  if $emulated; then on_stand_in lazy 4 healthy_tests nccl_sites; fi
  sampled 24 on_nvidia 4 device_tests nccl_sites
}

# The other stages take the lazy schedule and four devices. Kernels on one stream, which have the
# label cuda, depend on neither.
cuda_schedules() {
  needs_emulator || return 0
  local targets=${targets_of[cuda_schedules]}
  on_stand_in "random:$seed" 3 healthy_tests "$targets" cuda
  on_stand_in eager 8 healthy_tests "$targets" cuda
  on_stand_in "random:$seed" 4 failure_tests "$targets"
}

# The public primitives, through the command that the manual gives for a GPU node.
cuda_compose() {
  find_devices || return 0
  GPULESS_ERROR_EXITCODE=9 on_nvidia 2 gpu gpu-test compose_nccl
}

# An example that is missing from $targets_of is not built, and fails.
cuda_examples() {
  find_devices || return 0
  on_nvidia 4 example_tests "${targets_of[cuda_examples]}" --tests-regex . \
    --exclude-regex '^(compose|paci|c_interface|c_train)_nccl'
  on_nvidia 4 device_tests 'c_interface_nccl c_train_nccl'
}

# The examples in which a rank fails.
cuda_recovery() {
  find_devices || return 0
  on_nvidia 4 example_tests paci_nccl
  on_nvidia 4 device_tests 'regroup_nccl two_sites_gpu c_interface_staged'
  on_stand_in lazy 4 failure_tests 'paci_nccl regroup_nccl'
}

cuda_benchmarks() {
  find_devices || return 0
  local -x SCAPE_BENCH_ELEMENTS=5000 SCAPE_BENCH_CALLS=1 GPULESS_DEVICES=2
  on_nvidia 2 gpu gpu-bench cuda_bench_collectives
  gpu gpu-bench "$(grep -vx cuda_bench_collectives build/gpu/bench/cuda/programs.txt)"
}

# The bundle's runner, on mock programs.
gpu_runner() { "${env:?}/bin/python" -m pytest tests/gpu_runner; }

# rehearse_bundle <archive>: from an empty folder, with no compiler on the PATH, on one device.
rehearse_bundle() (
  local options=(--tiny --emulator "$PWD/build/emulator/bin/gpuless") folder=$PWD/build/gpu-rehearsal
  rm -rf "$folder"
  mkdir -p "$folder/path"
  ln -s "$(command -v dirname)" "$folder/path" # for the launchers
  tar -C "$folder" -xf "$1"
  cd "$folder" || exit
  export SCAPE_PYTHON=${env:?}/bin/python
  env "PATH=$folder/path" ./gpu-test kernels steps resume sanitizer pytorch "${options[@]}" \
    -k "^cuda_|have the host's bits|a node's mean|test_blocks.py" ||
    { cat scape-gpu/gpu-test.txt && return 1; }
  env "PATH=$folder/path" ./gpu-bench step topk call pretrain "${options[@]}"
)

# A part of the bundle, with the package of the stage `wheel`.
gpu_bundle() {
  needs_torch_devices && needs_emulator || return 0
  SCAPE_WHEEL=$(echo build/pytorch_wheel/*.whl) SCAPE_OUT=build/gpu-reports CUDAARCHS=90 \
    SCAPE_GPU_TARGETS='cuda_packed_bitmask nccl_sparse cuda_mirror_step pytorch' \
    sh cmake/bootstrap.sh gpu-bundle
  rehearse_bundle build/gpu-reports/scape-gpu.tar.xz
}
