#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
#   sh cmake/bootstrap.sh demo    train with dense and sparse AdamW on three seeds, write scape-demo/report.html
#   sh cmake/bootstrap.sh demo --all   one seed, AdamS too, and builds the whole example train_gpt
#   sh cmake/bootstrap.sh demo [--all] --resume    continue an interrupted demo from its checkpoints
#   sh cmake/bootstrap.sh test    build and run the host tests, with MPI and Gloo where installed
#   sh cmake/bootstrap.sh test-all     the same with the long ones, and with torch those of the package
#   sh cmake/bootstrap.sh gpu-test     run the CUDA, NCCL and PyTorch tests, write scape-gpu/gpu-test.txt
#   sh cmake/bootstrap.sh gpu-bench    run their benchmarks, write scape-gpu/gpu-bench.txt
#   sh cmake/bootstrap.sh gpu-bundle   build both for a node without compilers, write scape-gpu/scape-gpu.tar.xz
#   sh cmake/bootstrap.sh docs    build the documentation site, always in build/docs/site
#   sh cmake/bootstrap.sh dist    build and check the PyTorch package's sdist and manylinux wheel, in dist
#   sh cmake/bootstrap.sh install <package>...    only install Debian packages
#
# On Debian and Ubuntu, as root or with passwordless sudo, missing libraries are installed first.
# SCAPE_OUT names another output folder, SCAPE_JOBS the number of parallel jobs.
# docs/testing.md lists the variables of the GPU commands.
set -eu

say() { printf '== %s\n' "$*"; }
fail() {
  printf 'bootstrap.sh: %s\n' "$*" >&2
  exit 1
}

build_tools=ninja-build # Debian's g++ and cmake are too old: see expect_toolchain.
example_libraries='libeigen3-dev libcli11-dev'

missing_packages() {
  for package in "$@"; do
    status=$(dpkg-query -W -f '${Status}' "$package" 2>/dev/null || true)
    case $status in *' installed') ;; *) printf '%s ' "$package" ;; esac
  done
}

install_packages() {
  if ! command -v apt-get >/dev/null || ! command -v dpkg-query >/dev/null; then
    say "no apt here; needed are the equivalents of the Debian packages: $*"
    return
  fi
  missing=$(missing_packages "$@")
  [ -n "$missing" ] || return 0
  if [ "$(id -u)" -eq 0 ]; then
    as_root=
  elif command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
    as_root='sudo -n'
  else
    say "not root, so not installed: $missing"
    return
  fi
  say "installing $missing"
  # Word splitting is wanted: a prefix command and a list of package names.
  # shellcheck disable=SC2086
  {
    $as_root apt-get update -q || fail 'apt-get update failed'
    $as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends \
      $missing || fail "apt-get could not install $missing"
  }
}

# Prints ON if Gloo is installed, or if Gloo_ROOT names an installation.
has_gloo() {
  for prefix in ${Gloo_ROOT:+"$Gloo_ROOT"} /usr /usr/local; do
    if [ -f "$prefix/include/gloo/context.h" ]; then echo ON && return; fi
  done
  echo OFF
}

# Fails, and names what is missing, unless CMake and the compiler are recent enough.
expect_toolchain() {
  lacking=
  cmake --version 2>/dev/null | awk -F '[ .]' 'NR == 1 { v = $3 * 100 + $4 } END { exit v < 404 }' ||
    lacking='CMake 4.4 (pip install cmake)'
  # shellcheck disable=SC2086 # CXX may have arguments
  printf '#if __GNUC__ < 16 && __clang_major__ < 22\n#error\n#endif\n' |
    ${CXX:-c++} -E -xc++ - >/dev/null 2>&1 ||
    lacking="${lacking:+$lacking, and }GCC 16 or clang 22 (as c++, or named in CXX)"
  [ -z "$lacking" ] || fail "install $lacking"
}

# configure <folder> <cmake argument>...
configure() {
  folder=$1
  shift
  expect_toolchain
  # A build folder keeps the generator that it was made with.
  if [ ! -f "$folder/CMakeCache.txt" ] && command -v ninja >/dev/null; then
    set -- -G Ninja "$@"
  fi
  say "configuring $folder"
  cmake -S "$source" -B "$folder" -DCMAKE_BUILD_TYPE=Release -DSCAPE_NATIVE=ON "$@" ||
    fail "cmake could not configure $folder"
}

build() {
  say "building $1"
  cmake --build "$@" --parallel "$jobs" || fail "the build in $1 failed"
}

# demo <program in build/demo/examples> <option of it>...
demo() {
  program=$1
  shift
  # shellcheck disable=SC2086
  install_packages $build_tools $example_libraries
  configure "$source/build/demo" -DSCAPE_BUILD_TESTS=OFF -DSCAPE_BUILD_BENCH=OFF \
    -DSCAPE_REQUIRE_DEPENDENCIES=ON
  build "$source/build/demo" --target "${program##*/}"
  say "training into $out"
  "$source/build/demo/examples/$program" "$@" --steps 2000 --out "$out" ||
    fail 'the training did not finish'
  [ -s "$out/report.html" ] || fail "the training left no $out/report.html"
  say "done: $(cd "$out" && pwd)/report.html"
}

# quick_demo [--resume]. The learning rate is dense AdamW's best for this model.
quick_demo() {
  # A demo of release 0.9.0 or earlier continues with its model, which is the program's default.
  if [ $# -eq 0 ] || ! grep -qs 'width 64, context 64' "$out/report.html"; then
    set -- --width 32 --heads 2 --context 32 --batch 2 --lr 2.2e-2 "$@"
  fi
  demo train_gpt_quick --suite quick --seeds 3 "$@"
}

# run_tests <ON, to include the long ones and those of the package>
run_tests() {
  # shellcheck disable=SC2086
  install_packages $build_tools $example_libraries doctest-dev
  mpi=OFF
  if command -v mpicxx >/dev/null; then mpi=ON; fi
  # shellcheck disable=SC2086
  configure "$source/build/test" -DSCAPE_BUILD_BENCH=OFF -DSCAPE_MPI=$mpi \
    "-DSCAPE_GLOO=$(has_gloo)" -DSCAPE_TEST_ALL="$1" -DSCAPE_MERGE_TESTS=ON -DCMAKE_CXX_FLAGS_RELEASE=-Og \
    ${SCAPE_CMAKE_OPTIONS:-}
  build "$source/build/test"
  [ "${SCAPE_BUILD_ONLY:-0}" != 1 ] || return 0
  say 'running the tests'
  ctest --test-dir "$source/build/test" --output-on-failure --parallel $((jobs + 1)) ||
    fail 'tests failed'
  [ "$1" = ON ] || return 0
  if ! python3 -c 'import numpy, pytest, torch' 2>/dev/null; then
    say 'SKIPPED the tests of the package for PyTorch, which need numpy, pytest and torch'
  else
    say 'running the tests of the package for PyTorch'
    install_packages python3-dev
    folder=$source/build/pytorch
    python3 -m pip install --no-deps --upgrade --target "$folder" "$source/examples/pytorch" ||
      fail 'the package for PyTorch could not be built'
    for suite in pytorch migrations; do
      CUDA_VISIBLE_DEVICES='' PYTHONPATH=$folder python3 -m pytest "$source/tests/$suite" ||
        fail 'tests of the package for PyTorch failed'
    done
  fi
}

docs() {
  work=$source/build/docs
  # shellcheck disable=SC2086
  install_packages $build_tools doxygen python3-venv
  configure "$work" -DSCAPE_BUILD_TESTS=OFF -DSCAPE_BUILD_EXAMPLES=OFF -DSCAPE_BUILD_BENCH=OFF
  build "$work" --target api_docs
  say "installing MkDocs into $work/env"
  [ -x "$work/env/bin/pip" ] || python3 -m venv "$work/env" || fail "could not create $work/env"
  "$work/env/bin/pip" install --quiet --disable-pip-version-check --no-compile \
    -r "$source/cmake/site/requirements.txt" || fail 'pip could not install MkDocs'
  "$work/env/bin/mkdocs" build -f "$source/cmake/site/mkdocs.yml" ||
    fail 'the site could not be built'
  say "done: $work/site/index.html"
  say "its search needs a server: python3 -m http.server -b 127.0.0.1 -d '$work/site'"
}

dist() {
  work=$source/build/dist out=${SCAPE_OUT:-dist}
  # shellcheck disable=SC2086
  install_packages $build_tools python3-dev python3-venv
  say "installing the packaging tools into $work/env"
  "${SCAPE_PYTHON:-python3}" -m venv --clear "$work/env" || fail "could not create $work/env"
  PATH=$work/env/bin:$PATH # auditwheel runs patchelf
  pip install --quiet --disable-pip-version-check --no-compile auditwheel build patchelf twine ||
    fail 'pip could not install the packaging tools'
  say 'building the sdist, and from it the wheel'
  rm -rf "$work/built" "$work/checked"
  # No manylinux tag allows GCC 16's libstdc++, so the wheel has a private copy.
  LDFLAGS="-static-libstdc++ -Wl,--exclude-libs,ALL,-Bsymbolic ${LDFLAGS:-}" \
    CMAKE_ARGS="-DSCAPE_CUDA=ON -DSCAPE_ALL_GPUS=ON ${SCAPE_CMAKE_OPTIONS:-}" \
    python -m build --outdir "$work/built" "$source/examples/pytorch" ||
    fail 'the build failed; without the CUDA Toolkit, set SCAPE_CMAKE_OPTIONS=-DSCAPE_CUDA=OFF'
  auditwheel repair --wheel-dir "$work/checked" "$work"/built/*.whl ||
    fail 'the wheel fits no manylinux tag'
  mv "$work"/built/*.tar.gz "$work/checked"
  twine check --strict "$work"/checked/* || fail 'an index would refuse these files'
  mkdir -p "$out"
  cp "$work"/checked/* "$out"
  for file in "$work"/checked/*; do say "done: $out/${file##*/}"; done
}

source=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
jobs=${SCAPE_JOBS:-$(nproc 2>/dev/null || echo 2)}
# With transparent huge pages, the compiler spends less time on page faults.
export GLIBC_TUNABLES="glibc.malloc.hugetlb=1${GLIBC_TUNABLES:+:$GLIBC_TUNABLES}"
case $#:${1:-} in
  *:demo)
    out=${SCAPE_OUT:-scape-demo}
    case $* in
      demo | 'demo --resume') shift && quick_demo "$@" ;;
      'demo --all' | 'demo --all --resume') shift 2 && demo train_gpt/train_gpt --suite demo "$@" ;;
      *) fail 'usage: sh cmake/bootstrap.sh demo [--all] [--resume]' ;;
    esac
    ;;
  1:test) run_tests OFF ;;
  1:test-all) run_tests ON ;;
  1:gpu-test | 1:gpu-bench) . "$source/cmake/gpu.sh" && gpu_command "$1" ;;
  1:gpu-bundle) . "$source/cmake/gpu.sh" && . "$source/cmake/gpu_bundle.sh" && gpu_bundle ;;
  1:docs) docs ;;
  1:dist) dist ;;
  *:install) shift && install_packages "$@" ;;
  *) fail 'usage: sh cmake/bootstrap.sh demo|test|test-all|gpu-test|gpu-bench|gpu-bundle|docs|dist' ;;
esac
