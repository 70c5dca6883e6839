# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# Read by .ci/run. These stages use other compilers, and Arm under qemu.
: "${jobs:?}"
toolchains=$PWD/build/toolchains

# configure_toolchain <name> <compiler> <compiler flags> <cmake argument>...
configure_toolchain() {
  sh cmake/bootstrap.sh install ninja-build doctest-dev
  "$2" --version | sed -n 1p
  cmake -S tests/toolchains -B "$toolchains/$1" -G Ninja --log-level=WARNING \
    "-DCMAKE_CXX_COMPILER=$2" "-DCMAKE_CXX_FLAGS=$3" "${@:4}"
}

# build_toolchain <name> <target>...
build_toolchain() { cmake --build "$toolchains/$1" --parallel "$jobs" --target "${@:2}"; }

# expect_same_bits <name> [<emulator>...]
# The build must reach the weights of this machine's g++, both from the start and from that
# compiler's checkpoints. Its own checkpoints must resume with that compiler too.
expect_same_bits() {
  local reference=$toolchains/reference/same_bits work=$toolchains/$1/runs
  local program=("${@:2}" "$toolchains/$1/same_bits")
  configure_toolchain reference g++ '-Og -march=native'
  build_toolchain reference same_bits
  build_toolchain "$1" update_rules same_bits
  rm -rf "$work"
  mkdir "$work"
  "$reference" save "$work/reference" | tee "$work/hashes"
  [ -s "$work/hashes" ]
  "${program[@]}" save "$work/own" | diff "$work/hashes" -
  "${program[@]}" resume "$work/reference" | diff "$work/hashes" -
  "$reference" resume "$work/own" | diff "$work/hashes" -
}

# test_primitives <name> [<emulator>...]
test_primitives() {
  build_toolchain "$1" primitives
  sampled 10 "${@:2}" "$toolchains/$1/primitives"
}

# The headers must also suit the host compiler of an nvcc that refuses GCC 16.
gcc_oldest() {
  sh cmake/bootstrap.sh install g++-12
  configure_toolchain gcc_oldest g++-12 '-O3 -march=native'
  expect_same_bits gcc_oldest
  test_primitives gcc_oldest
}

# It installs the newest clang and libc++, unless an earlier run has left an installation.
clang_newest() {
  local prefix=$toolchains/clang_newest/env
  if ! command -v micromamba >/dev/null; then
    skip 'needs micromamba'
    return
  fi
  [ -x "$prefix/bin/clang++" ] || micromamba create --quiet --yes --prefix "$prefix" \
    --override-channels -c conda-forge clangxx libcxx-devel
  configure_toolchain clang_newest "$prefix/bin/clang++" '-O2 -stdlib=libc++ -march=native' \
    -DCMAKE_CXX_STANDARD=23 "-DCMAKE_BUILD_RPATH=$prefix/lib"
  expect_same_bits clang_newest
}

# configure_arm <name> <compiler flags> <cmake argument>...
configure_arm() {
  sh cmake/bootstrap.sh install g++-aarch64-linux-gnu qemu-user
  configure_toolchain "$1" aarch64-linux-gnu-g++ "${@:2}" -DCMAKE_EXE_LINKER_FLAGS=-static \
    -DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64
}

# Neoverse N1 has no SVE.
arm() {
  configure_arm arm '-O3 -march=armv8-a'
  expect_same_bits arm qemu-aarch64 -cpu neoverse-n1
  test_primitives arm qemu-aarch64 -cpu neoverse-n1
}

# Grace has SVE2 with 128 bits, and Graviton 3 has SVE with 256. Pointer authentication is off
# because qemu emulates it slowly.
arm_sve() {
  local bits
  configure_arm arm_sve '-O3 -march=armv9-a'
  for bits in 128 256; do
    expect_same_bits arm_sve qemu-aarch64 -cpu "max,sve$bits=on,pauth=off"
  done
}
