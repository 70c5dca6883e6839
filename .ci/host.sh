# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. The stages that need neither CUDA nor torch.
: "${jobs:?}"

# Prints a flag that lets GCC use 1 GB before it collects garbage. The code is the same.
less_gc() {
  if [[ $("${CXX:-c++}" -v 2>&1) == *'gcc version'* ]]; then
    echo --param=ggc-min-heapsize=1000000
  fi
}

fast_linker() {
  if command -v ld.lld >/dev/null; then echo -fuse-ld=lld; fi
}

tools() {
  sh cmake/bootstrap.sh install ninja-build clang-22 clang-tidy-22 libclang-rt-22-dev \
    clang-format clang-tidy doxygen lld pkg-config doctest-dev libbenchmark-dev libcli11-dev \
    libeigen3-dev libgloo-dev libopenmpi-dev openmpi-bin libmpich-dev mpich iproute2 python3-venv \
    shellcheck
}

# The cheap checks, and the tests of the primitives and of the recommended optimizer.
quick() {
  sh cmake/bootstrap.sh install ninja-build clang-format doctest-dev python3
  format
  layers
  docs
  cmake -S . -B build/quick -G Ninja -DSCAPE_BUILD_{EXAMPLES,BENCH}=OFF -DSCAPE_TEST_{ALL,PACKAGE}=OFF \
    -DSCAPE_{NATIVE,WERROR}=ON -DSCAPE_MERGE_TESTS=OFF
  cmake --build build/quick --parallel "$jobs" --target test_damping test_primitives
  sampled 4 run_tests quick --tests-regex '^test_(damping|primitives)$'
}

# bootstrap test|test-all
bootstrap() {
  CXXFLAGS="-Werror $(less_gc)" LDFLAGS=$(fast_linker) sh cmake/bootstrap.sh "$1"
}

tests_build() { SCAPE_BUILD_ONLY=1 bootstrap test; }
tests_extras_build() { SCAPE_BUILD_ONLY=1 bootstrap test-all; }
tests() { bootstrap test; }
tests_extras() { bootstrap test-all; }

# The manual's links, names and commands. The tests stage has them too.
docs() {
  sh tests/docs.sh .
  python3 tests/docs/commands.py
}

# The documentation site. A broken link or anchor fails it, as does a page outside the navigation.
site() { sh cmake/bootstrap.sh docs; }

# The library alone, for consume().
configure_package() {
  cmake -S . -B build/package -G Ninja -DSCAPE_BUILD_{TESTS,EXAMPLES,BENCH}=OFF
}

# consume <way of tests/consumer/check.cmake> [<cmake argument of the consumer's project>]
consume() {
  local build=$PWD/build/package
  cmake "-DWAY=$1" "-DSOURCE=$PWD" "-DBUILD=$build" "-DWORK=$build/$1" -DGENERATOR=Ninja \
    "-DVERSION=$(sed -n 's/^Version: //p' "$build/scape.pc")" "-DCXX=${CXX:-c++}" \
    "-DOPTIONS=${2:-}" -P tests/consumer/check.cmake | sed '/^-- Installing/d'
}

# The API reference, and two ways to use an installation. test-all has every way.
package() {
  configure_package
  cmake --build build/package --target api_docs
  consume pkg_config
  consume binary_archives
}

# Trains with the packages of Conan and vcpkg. Neither tool asks a server for anything.
package_extras() {
  local work=$PWD/build/package_managers
  rm -rf "$work"
  python3 -m venv "$work/env"
  "$work/env/bin/pip" install --quiet --disable-pip-version-check --no-compile conan
  local -x CONAN_HOME=$work/conan CXXFLAGS=-Og
  "$work/env/bin/conan" profile detect
  "$work/env/bin/conan" create cmake/conan --no-remote -s compiler.cppstd=20 -s build_type=Debug \
    -c "tools.cmake.cmake_layout:test_folder=$work/test_package"

  command -v micromamba >/dev/null || { skip 'needs micromamba to install vcpkg' && return; }
  sh cmake/bootstrap.sh install curl zip unzip
  micromamba create --quiet --yes --prefix "$work/vcpkg" --override-channels --channel conda-forge vcpkg
  local -x VCPKG_ROOT=$work/vcpkg/share/vcpkg VCPKG_DISABLE_METRICS=1 VCPKG_FORCE_SYSTEM_BINARIES=1
  "$work/vcpkg/bin/vcpkg" install scape --overlay-ports=cmake/vcpkg --binarysource=clear \
    --x-asset-sources=x-block-origin --enforce-port-checks
  cmake -S cmake/conan/test_package -B "$work/build" -G Ninja \
    --toolchain "$VCPKG_ROOT/scripts/buildsystems/vcpkg.cmake"
  cmake --build "$work/build"
  run_tests package_managers/build
}

format() {
  git ls-files --cached --others --exclude-standard '*.[ch]pp' '*.cuh' '*.cu' '*.[ch]' |
    xargs clang-format --dry-run -Werror
}

layers() {
  python3 tests/headers/check_layers.py include examples/pytorch/cpp
  python3 .ci/check_package.py examples/pytorch/src/scape
}

# All headers together, without a warning from clang. Those that .ci/lint_exempt.txt lists keep the
# checks of Debian 12's clang-tidy 14.
tidy() {
  local flags=(-std=c++20 -Wall -Wextra -Wconversion -Wshadow -Werror -Iinclude
    -include scape/scape.hpp)
  clang++-22 "${flags[@]}" -fsyntax-only examples/quickstart/quickstart.cpp
  clang-tidy --quiet examples/quickstart/quickstart.cpp -- "${flags[@]}"
}

lint_tools() {
  python3 -u .ci/lint.py --install-only
}

# clang-tidy, shellcheck, ruff and mypy on every file that .ci/lint_exempt.txt does not list.
lint() {
  python3 .ci/lint_self_test.py
  python3 -u .ci/lint.py --jobs "$jobs"
}

# mypy finds the mistakes in a user's script. On PYTHONPATH, the package counts as installed.
lint_types() {
  lint_tools
  PYTHONPATH=examples/pytorch/src build/lint/env/bin/mypy --strict --ignore-missing-imports \
    --cache-dir=build/lint/mypy_user tests/consumer/typed_script.py
}

# As lint, but clang-tidy checks only the files that differ from the base.
lint_changed() {
  local base=${SCAPE_CI_BASE:-$(git log -1 --format=%H -- include/scape/version.hpp)}
  python3 .ci/lint_self_test.py
  { git diff --name-only --no-renames "$base" -- && git ls-files --others --exclude-standard; } |
    python3 -u .ci/lint.py --jobs "$jobs" --changed
}

# build_tests <preset> <target>...
build_tests() {
  local flags=(-DSCAPE_WERROR=ON "-DSCAPE_TEST_ALL=${test_all:-OFF}" -DCMAKE_CXX_FLAGS_RELEASE=-O1)
  [ "$1" != asan ] || flags+=(-DCMAKE_CXX_COMPILER=clang++-22)
  # The asan preset asks for AVX2.
  [ "$(uname -m)" = x86_64 ] || flags+=('-DCMAKE_CXX_FLAGS_DEBUG=-O1 -g1')
  LDFLAGS=$(fast_linker) cmake --preset "$1" -G Ninja "${flags[@]}"
  cmake --build "build/$1" --parallel "$jobs" --target "${@:2}"
}

# run_tests <folder in build> <ctest argument>...
run_tests() {
  ctest --test-dir "build/$1" --output-on-failure --no-tests=error --parallel $((jobs + 1)) "${@:2}"
}

asan_build() { build_tests asan asan_tests; }
tsan_build() { build_tests tsan tsan_tests; }

# sanitize asan|tsan
sanitize() { sampled 10 run_tests "$1" --label-regex "^$1\$"; }

# test_checkpoint trains, saves and loads, so ASan sees both the host step and the checkpoint reader.
asan_sample_build() { build_tests asan test_checkpoint; }
asan_sample() { sampled 10 build/asan/tests/test_checkpoint; }

asan() { sanitize asan; }
tsan() { sanitize tsan; }

# The communicator with MPICH: the tests above use Open MPI. Compiled for the oldest machine of the
# architecture, for which top-k has a path of its own.
mpich_build() { test_all=ON CXXFLAGS=$(less_gc) build_tests mpich mpich_tests; }
mpich() { run_tests mpich --label-regex '^mpich$'; }

bench_build() {
  CXXFLAGS=$(less_gc) LDFLAGS=$(fast_linker) \
    cmake --preset bench -G Ninja -DSCAPE_{GLOO,MPI}=ON -DCMAKE_CXX_FLAGS_RELEASE=-O0
  cmake --build build/bench --parallel "$jobs"
}

open_mpi=(mpirun.openmpi --allow-run-as-root --oversubscribe --mca btl 'self,vader'
  --mca btl_vader_single_copy_mechanism none)

# time_kernels <program>
time_kernels() {
  "$1" --benchmark_min_time=0.001 \
    --benchmark_filter='normal/10%|adams/10%|small|float4/10%|:10/|pack|count|refresh.width:1024' | grep manual_time
}

# time_collectives <command>...: these verify their results and fail on a wrong element.
time_collectives() {
  SCAPE_BENCH_ELEMENTS=20000 SCAPE_BENCH_CALLS=2 SCAPE_BENCH_RANKS=3 "$@" |
    grep -E 'dense|10%/float4|wrong=[^0]'
}

# over_gloo <program> <argument>...: three ranks on loopback.
over_gloo() {
  local rank others=()
  for rank in 1 2; do
    "$1" 127.0.0.1:29520 "$rank" 3 "${@:2}" &
    others+=($!)
  done
  "$1" 127.0.0.1:29520 0 3 "${@:2}"
  for rank in "${others[@]}"; do wait "$rank"; done
}

# Runs the host's benchmarks at a tiny size; the times mean nothing.
bench() {
  local benchmark programs=$PWD/build/bench/bench
  rm -rf "$programs/checkpoint/files"
  "$programs/checkpoint/bench_restart" "$programs/checkpoint/files" 20000
  for benchmark in "$programs"/bench_*; do time_kernels "$benchmark"; done
  time_collectives "$programs/collectives/collectives_threads"
  time_collectives "${open_mpi[@]}" -n 3 "$programs/collectives/collectives_mpi"
  time_collectives over_gloo "$programs/collectives/collectives_gloo"
}
