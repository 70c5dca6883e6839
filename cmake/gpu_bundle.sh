# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=sh
# The command gpu-bundle. bootstrap.sh reads this file after gpu.sh. See docs/testing.md.
: "${source:?}" "${jobs:?}" "${build_tools:?}" "${example_libraries:?}" "${targets:?}"
bundle_build=$source/build/gpu-bundle
# The host's references equal the kernels bitwise only with fused multiply-add.
if [ "$(uname -m)" = x86_64 ]; then cpu=-march=x86-64-v3; else cpu=-march=armv8-a; fi
# For what Python loads, which already has the node's older libstdc++.
private_runtime='-static-libstdc++ -static-libgcc -Wl,--exclude-libs,ALL,-Bsymbolic'

# Prints nvcc's options for machine code. It comes from compute_80's PTX, which is compiled only
# once, and which an emulator runs.
machine_code() {
  for number in $(echo "${CUDAARCHS:-90}" | tr ';' ' '); do
    number=${number#sm_}
    case $number in
      [89][0-9] | 1[0-9][0-9]) printf ' --generate-code=arch=compute_80,code=sm_%s' "$number" ;;
      *) fail "CUDAARCHS must list compute capabilities from 80 on, such as '80;90', not $number" ;;
    esac
  done
}

# configure_bundle <folder> <host code's optimization> <cmake argument>...
configure_bundle() {
  name=$1 level=$2
  shift 2
  # shellcheck disable=SC2086 # a list of options
  configure "$bundle_build/$name" -DSCAPE_NATIVE=OFF -DSCAPE_CUDA=ON -DSCAPE_TEST_PACKAGE=OFF \
    -DSCAPE_BUILD_EXAMPLES=OFF -DSCAPE_FETCH_DEPENDENCIES=ON -DCMAKE_DISABLE_FIND_PACKAGE_MPI=ON \
    "-DCUDAToolkit_ROOT=${toolkit:?}" -DCMAKE_CUDA_ARCHITECTURES=80-virtual \
    "-DCMAKE_CXX_FLAGS=$cpu" \
    "-DCMAKE_CUDA_FLAGS=$code -Xcompiler=$cpu,--param=ggc-min-heapsize=1000000" \
    -DCMAKE_CUDA_RUNTIME_LIBRARY=Shared -DCMAKE_SKIP_RPATH=ON \
    "-DCMAKE_CUDA_FLAGS_RELEASE=$level" "$@" ${SCAPE_CMAKE_OPTIONS:-}
}

# add_program <build folder> <file in it>: copies it, and the libraries that a node may lack.
add_program() {
  mkdir -p "$stage/programs/${2%/*}" "$stage/programs/lib"
  strip -o "$stage/programs/$2" "$1/$2"
  ldd "$1/$2" | sed -n 's/.* => \(\/.*\) (0x.*/\1/p' |
    grep -Ev '/lib(c|m|dl|rt|pthread|cuda|cudart|nccl)\.so' | while read -r library; do
    [ -f "$stage/programs/lib/${library##*/}" ] ||
      strip -o "$stage/programs/lib/${library##*/}" "$library"
  done
}

# add_programs <folder> <subfolders with the results> <target>...
add_programs() {
  tree=$bundle_build/$1 results=$2
  shift 2
  build "$tree" --target "$@"
  # Only what these targets have linked, since the folder may hold outdated programs of others.
  for file in $(ninja -C "$tree" -t commands "$@" | sed -En "s,.* -o (($results)/[^ ]*).*,\\1,p" |
    grep -v '\.o$'); do
    add_program "$tree" "$file"
  done
}

bundle_tests() {
  configure_bundle tests -O0 -DSCAPE_BUILD_BENCH=OFF "-DSCAPE_GLOO=$(has_gloo)" \
    -DCMAKE_CXX_FLAGS_RELEASE=-O0
  add_programs tests 'tests/cuda|tests/nccl' one_device "$@"
}

bundle_benchmarks() {
  configure_bundle bench '-O2 -Xcompiler=-Og -DNDEBUG' -DSCAPE_BUILD_TESTS=OFF \
    '-DCMAKE_CXX_FLAGS_RELEASE=-Og -DNDEBUG' "-DCMAKE_SHARED_LINKER_FLAGS=$private_runtime" \
    "-DCMAKE_MODULE_LINKER_FLAGS=$private_runtime"
  add_programs bench bench/cuda "$@"
  cp "$bundle_build/bench/bench/cuda/programs.txt" "$stage/programs/bench/cuda"
}

# The package, and what it and its tests need beyond torch and NumPy.
bundle_pytorch() {
  python=$bundle_build/env/bin/python
  if [ ! -f "$bundle_build/env/complete" ]; then
    install_packages python3-dev python3-venv
    "${SCAPE_PYTHON:-python3}" -m venv --clear "$bundle_build/env" || fail 'python3 has no venv'
    # shellcheck disable=SC2086 # a list of requirements
    bundle_pip install ${wheel_tools:?}
    bundle_pip install --no-compile --upgrade --target "$bundle_build/dependencies" \
      cloudpickle fsspec pytest safetensors
    : >"$bundle_build/env/complete"
  fi
  if [ -z "${SCAPE_WHEEL:-}" ]; then
    say 'building the PyTorch package'
    rm -rf "$bundle_build/wheel"
    LDFLAGS=$private_runtime CMAKE_BUILD_PARALLEL_LEVEL=$jobs bundle_pip wheel --no-deps \
      --no-build-isolation --wheel-dir "$bundle_build/wheel" "$source/examples/pytorch" \
      "--config-settings=build-dir=$bundle_build/pytorch" \
      --config-settings=cmake.define.SCAPE_CUDA=ON \
      "--config-settings=cmake.define.nanobind_DIR=$("$python" -m nanobind --cmake_dir)" \
      "--config-settings=cmake.define.CUDAToolkit_ROOT=$toolkit" \
      --config-settings=cmake.define.CMAKE_CUDA_ARCHITECTURES=80-virtual \
      "--config-settings=cmake.define.CMAKE_CUDA_FLAGS=$code" \
      --config-settings=cmake.define.CMAKE_CUDA_RUNTIME_LIBRARY=Shared
  fi
  "$python" -m zipfile --extract "${SCAPE_WHEEL:-$(echo "$bundle_build"/wheel/*.whl)}" \
    "$stage/python/scape"
  cp -R "$bundle_build/dependencies" "$stage/python"
}

bundle_pip() {
  "$python" -m pip --quiet --disable-pip-version-check "$@" || fail "pip failed: $*"
}

bundle_scripts() {
  tar -C "$source" -c --exclude=__pycache__ --exclude=build LICENSE README.md bench docs examples \
    include/scape/version.hpp tests/fixtures tests/pytorch | tar -C "$stage" -x
  echo "commit $(source_version)" >"$stage/VERSION"
  for command in test bench; do
    cat >"$stage/gpu-$command" <<END
#!/bin/sh
root=\$(CDPATH='' cd -- "\$(dirname -- "\$0")" && pwd)
# PYTHONSAFEPATH keeps a checkout in the current folder from replacing the bundle's modules.
export PYTHONSAFEPATH=1 PYTHONPATH="\$root\${PYTHONPATH:+:\$PYTHONPATH}"
exec "\${SCAPE_PYTHON:-python3}" -m bench.gpu $command "\$@"
END
    chmod +x "$stage/gpu-$command"
  done
}

gpu_bundle() {
  out=${SCAPE_OUT:-scape-gpu} stage=$bundle_build/stage tests='' benchmarks='' pytorch=false
  code=$(machine_code)
  for target in $targets; do
    case $target in
      pytorch) pytorch=true ;;
      programs) tests="$tests cuda_tests" benchmarks="$benchmarks cuda_benchmarks" ;;
      cuda_bench* | cuda_mirror_step) benchmarks="$benchmarks $target" ;;
      *) tests="$tests $target" ;;
    esac
  done
  # shellcheck disable=SC2086 # lists of packages
  install_packages $build_tools $example_libraries doctest-dev libbenchmark-dev xz-utils
  rm -rf "$stage"
  mkdir -p "$out" "$stage" || fail "cannot create $out and $stage"
  find_nvcc
  find_toolkit
  export CUDACXX="$toolkit/bin/nvcc"
  [ -z "$tests$benchmarks" ] || find_nccl
  # shellcheck disable=SC2086 # lists of targets
  {
    [ -z "$tests" ] || bundle_tests $tests
    [ -z "$benchmarks" ] || bundle_benchmarks $benchmarks
  }
  if $pytorch; then bundle_pytorch; fi
  bundle_scripts
  say packing
  XZ_OPT=${XZ_OPT:--2} tar -C "$stage" --owner=0 --group=0 -cJf "$out/scape-gpu.tar.xz" .
  bytes=$(wc -c <"$out/scape-gpu.tar.xz")
  say "done: $out/scape-gpu.tar.xz, $(((bytes + 999999) / 1000000)) MB"
  [ "$bytes" -le 45000000 ] || say 'WARNING: that is above 45 MB; name fewer CUDAARCHS or targets'
}
