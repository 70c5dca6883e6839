# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. The stages of the package for PyTorch, in a virtual environment of their own.
: "${jobs:?}" "${seed:?}"
env=$PWD/build/pytorch_env

is_supported_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 12, 3))'; }
pip_install() { "$env/bin/pip" install --quiet --no-compile "$@"; }

python_tools() {
  sh cmake/bootstrap.sh install python3-venv python3-dev iproute2 \
    nftables procps wireguard-go wireguard-tools
  local python=python3
  if ! is_supported_python python3; then # as on Debian 12
    command -v micromamba >/dev/null || refuse 'needs Python 3.12.3 or later as python3, or micromamba'
    python=$PWD/build/python/bin/python
    [ -x "$python" ] || micromamba create --quiet --yes --prefix "$PWD/build/python" \
      --override-channels --channel conda-forge python=3.12
  fi
  is_supported_python "$env/bin/python" 2>/dev/null || "$python" -m venv --clear "$env"
  pip_install numpy safetensors pytest build
}

torch() { pip_install torch; }

# Prepares the stage for torch, or marks it as skipped and fails.
needs_torch() {
  unset PYTHONDONTWRITEBYTECODE # or every process compiles torch's sources anew
  export PYTHONPYCACHEPREFIX=$PWD/build/pycache
  "$env/bin/python" -c 'import importlib.metadata as m; m.version("torch")' 2>/dev/null && return
  skip 'needs the stage torch'
  return 1
}

# needs_suite <folder in tests>: installs what it imports, or marks the stage as skipped and fails.
needs_suite() {
  needs_torch || return
  # Each list of requirements builds on those before it.
  local suite options=()
  [ -f "tests/$1/requirements.txt" ] || return 0
  for suite in frameworks megatron_core torchft torchtitan; do
    [ "$suite" != torchtitan ] || options=(--no-deps)
    pip_install "${options[@]}" -r "tests/$suite/requirements.txt" || exit
    [ "$suite" != "$1" ] || break
  done
}

# For the tests on CPUs and under the emulator. Its kernels are optimized, since the emulator spends
# most of its time in them.
wheel() {
  needs_torch || return 0
  rm -rf build/pytorch_wheel
  CXXFLAGS=$(less_gc) "$env/bin/python" -m build --outdir build/pytorch_wheel examples/pytorch \
    -Ccmake.define.CMAKE_CUDA_{ARCHITECTURES=75-virtual,RUNTIME_LIBRARY=Shared,FLAGS_RELEASE=-O0}
  "$env/bin/python" -m zipfile --list build/pytorch_wheel/*.whl | grep LICENSE
  "$env/bin/pip" uninstall --quiet --yes scape # An environment that was kept may have that name.
  "$env/bin/pip" install --no-deps --force-reinstall build/pytorch_wheel/*.whl
}

# trains <new folder> <argument of pip install>...: runs the script of the package's description.
trains() (
  pip_install --no-deps --target "$@"
  # shellcheck disable=SC2016 # a fence of Markdown
  sed -n '/^```python/,/^```/{//!p}' examples/pytorch/DESCRIPTION.md >"$1/fit.py"
  cd "$1" || exit
  CUDA_VISIBLE_DEVICES='' PYTHONPATH=$PWD "$env/bin/python" -m scape.run --nproc-per-node=2 fit.py |
    tee losses
  grep -q '^step 200: loss 0\.0' losses
)

# A release's files and a git URL, without optimization. The wheel is built from the sdist, and has
# static CUDA and C++ runtimes. It is also imported on an old CPU.
wheel_extras() {
  needs_torch || return 0
  local folder=$PWD/build/release cuda=-DSCAPE_CUDA=OFF
  local -x SKBUILD_CMAKE_BUILD_TYPE=Debug CXXFLAGS
  CXXFLAGS=$(less_gc)
  if command -v nvcc >/dev/null; then cuda=-DCMAKE_CUDA_FLAGS_DEBUG=--Ofast-compile=max; fi
  rm -rf "$folder"
  CUDAARCHS=75-virtual SCAPE_CMAKE_OPTIONS="-DCMAKE_CXX_FLAGS_DEBUG=-O0 $cuda" SCAPE_OUT=$folder \
    SCAPE_PYTHON=$env/bin/python sh cmake/bootstrap.sh dist
  trains "$folder/installed" "$folder"/*manylinux*.whl
  trains "$folder/cloned" "git+file://$PWD@$(git rev-parse HEAD)#subdirectory=examples/pytorch" \
    --config-settings=cmake.define.{SCAPE_CUDA=OFF,CMAKE_CXX_FLAGS_DEBUG=-O0}
  if readelf --dynamic "$folder"/installed/scape/_core*.so | grep -E 'libcudart|libstdc'; then return 1; fi
  grep -qw avx2 /proc/cpuinfo || { skip 'needs AVX2 to check the import on an old CPU' && return; }
  sh cmake/bootstrap.sh install qemu-user
  (PYTHONPATH=$folder/installed qemu-x86_64 -cpu Nehalem "$env/bin/python" -c 'import scape' || :) \
    2>&1 | grep 'ImportError: scape was built for a CPU with avx2'
}

# on_cpus <folder in tests> <marks> <option of pytest>...
on_cpus() {
  needs_suite "$1" || return 0
  CUDA_VISIBLE_DEVICES='' "$env/bin/python" -m pytest --durations=5 -m "$2" "tests/$1" "${@:3}"
}

pytorch() { on_cpus pytorch 'not slow'; }
migrations() { on_cpus migrations ''; }
frameworks() { on_cpus frameworks 'not slow'; }
frameworks_sample() { on_cpus frameworks 'not slow' -k 'test_trainer.py or test_accelerate.py'; }
megatron() { on_cpus megatron_core 'not slow'; }
torchft() { on_cpus torchft 'not slow' --ignore=tests/torchft/test_soak.py; }
torchtitan() { on_cpus torchtitan 'not slow'; }
pytorch_extras() { on_cpus pytorch slow; }
frameworks_extras() { on_cpus frameworks slow; }
megatron_extras() { on_cpus megatron_core slow; }
torchft_extras() { on_cpus torchft slow; }
torchtitan_extras() { on_cpus torchtitan slow; }

# The oldest release that pyproject.toml allows, on CPUs, with the package of the stage wheel.
oldest_torch() {
  needs_torch || return 0
  local version python=$env/bin/python env=$PWD/build/oldest_torch_env
  version=$(sed -n 's/^dependencies = .*"torch >=\([0-9.]*\)".*/\1/p' examples/pytorch/pyproject.toml)
  [ -x "$env/bin/pip" ] || "$python" -m venv "$env"
  pip_install "torch==${version:?}.*" numpy safetensors pytest # 5 GB, and Python 3.12 at most
  "$env/bin/pip" uninstall --quiet --yes scape
  pip_install --no-deps --force-reinstall build/pytorch_wheel/*.whl
  SCAPE_TEST_SLICE=$(one_in 2) SCAPE_TEST_TIMEOUT=600 on_cpus pytorch 'not slow'
}

# Prepares the stage for CUDA tensors, or marks it as skipped and fails.
needs_torch_devices() {
  needs_torch && find_devices || return
  ${emulated:?} || return 0
  if ! grep -qs "^cuda.* = '13\." "$env"/lib/*/site-packages/torch/version.py; then
    skip 'needs a torch for CUDA 13 under the emulator'
    return 1
  fi
  build_emulator "-DGPULESS_TORCH=$env/bin/python" || exit
}

# gpu_cases <marks> <slice> <path or node ID>...: real GPUs run all slices.
gpu_cases() {
  local log=build/ci_logs/gpu_cases.log status=0 command=("$env/bin/python" -m pytest)
  local -x GPULESS_SMS=1 GPULESS_DEVICES=9 SCAPE_TEST_SLICE=$2 SCAPE_TEST_TIMEOUT=600
  if $emulated; then command=(gpuless torch "${command[@]}"); else SCAPE_TEST_SLICE=0/1; fi
  printf '#### %s: %s, slice %s\n' "${3%%/test_*}" "$1" "$SCAPE_TEST_SLICE"
  # shellcheck disable=SC2086 # a list of options
  "${command[@]}" -m "$1" -rfEs --durations=5 "${@:3}" ${SCAPE_PYTEST_OPTIONS:-} 2>&1 |
    tee "$log" || status=$?
  # With 5, no case was selected.
  [[ $status == [05] ]] && ! grep -q 'no usable GPU' "$log"
}

# stand_in_cases <slice> <folder>: the cases with the mark core, and that slice of the others.
stand_in_cases() {
  local -x GPULESS_SCHEDULE=lazy GPULESS_RACECHECK=2 GPULESS_ERROR_EXITCODE=9
  gpu_cases 'gpu and not nvidia' "core+$1" "$2"
}

# nvidia_cases <marks> <slice> <path or node ID>...: on the NCCL that torch brings.
nvidia_cases() {
  with_nccl "$(find "$env"/lib/*/site-packages/nvidia -name libnccl.so.2 -print -quit)" \
    gpu_cases "$@"
}

has_nvidia_cases() { grep -qs 'mark\.nvidia' "tests/$1"/*.py; }

# on_gpus <folder in tests>
on_gpus() {
  needs_torch_devices && needs_suite "$1" || return 0
  stand_in_cases "$(one_in 4)" "tests/$1"
  if [ "$1" != pytorch ] && has_nvidia_cases "$1"; then
    nvidia_cases 'gpu and nvidia' 0/1 "tests/$1"
  fi
}

pytorch_gpu_sample() {
  needs_torch_devices || return 0
  stand_in_cases 0/1000 tests/pytorch
}

pytorch_gpu() { on_gpus pytorch; }
frameworks_gpu() { on_gpus frameworks; }
megatron_gpu() { on_gpus megatron_core; }
torchft_gpu() { on_gpus torchft; }
torchtitan_gpu() { on_gpus torchtitan; }

pytorch_nvidia() {
  needs_torch_devices || return 0
  has_nvidia_cases pytorch || refuse 'tests/pytorch has no case with the mark nvidia'
  nvidia_cases 'gpu and nvidia' 0/1 tests/pytorch
}

# soak_run gloo|nccl|host <damping>: one run of the soak test.
soak_run() {
  local test=tests/torchft/test_soak.py report=build/ci_logs/soak.xml
  local -x SCAPE_SOAK_SEED=${SCAPE_SOAK_SEED:-$seed} SCAPE_SOAK_DAMPING=$2 SCAPE_SOAK_BACKEND=$1
  case $1 in
    gloo)
      CUDA_VISIBLE_DEVICES='' "$env/bin/python" -m pytest -rfEs -m 'not gpu' "$test" \
        "--junitxml=$report"
      ;;
    nccl | host)
      needs_torch_devices || return 0
      SCAPE_SOAK_EVENTS=${SCAPE_SOAK_EVENTS:-6} nvidia_cases gpu 0/1 "$test" "--junitxml=$report"
      ;;
    *) refuse "SCAPE_SOAK_BACKEND must be gloo, nccl or host, not $1" ;;
  esac
  grep -q 'skipped="0" tests="1"' "$report" ||
    skip 'needs root, network namespaces and, for NCCL, four GPUs'
}

# Successive seeds take turns with the backends and with damping. SCAPE_SOAK_BACKEND,
# SCAPE_SOAK_DAMPING, SCAPE_SOAK_SEED and SCAPE_SOAK_EVENTS choose a run instead.
soak() {
  local kind kinds=(host:8 gloo:8 nccl:8 gloo:0 nccl:0)
  needs_suite torchft || return 0
  ${whole:?} || kinds=("${kinds[seed % 5]}")
  for kind in "${kinds[@]}"; do
    soak_run "${SCAPE_SOAK_BACKEND:-${kind%:*}}" "${SCAPE_SOAK_DAMPING:-${kind#*:}}"
  done
}

# The convergence benchmark's tests, and its smoke suite, whose losses mean nothing.
convergence() {
  local out=build/convergence_smoke
  needs_suite frameworks || return 0
  pip_install -r bench/convergence/requirements.txt
  rm -rf "$out"
  mkdir -p "$out/corpus"
  cp -r docs cmake include/scape/optim examples/pytorch/src "$out/corpus"
  CXXFLAGS=$(less_gc) "$env/bin/python" -m bench.convergence smoke --only workload=llama,regression,train_gpt \
    --jobs "$jobs" --corpus "$out/corpus" --out "$out"
  "$env/bin/python" -m pytest -rs --durations=3 tests/convergence
}

# The benchmarks of steps and of features.
step_timer() {
  needs_suite frameworks || return 0
  pip_install -r bench/convergence/requirements.txt
  sh cmake/bootstrap.sh install ninja-build libgloo-dev
  sh tests/step_cli.sh "$env/bin/python"
  CXXFLAGS=$(less_gc) cmake --preset bench -B build/features -G Ninja -DSCAPE_GLOO=ON \
    -DSCAPE_REQUIRE_DEPENDENCIES=OFF -DCMAKE_CXX_FLAGS_RELEASE=-O0
  cmake --build build/features --parallel "$jobs" --target features_cpp features_c
  sh tests/features_cli.sh "$env/bin/python" "$PWD/build/features/bench/features"
}
