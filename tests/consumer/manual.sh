#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# manual.sh <source folder> <work folder> host|nccl|api_docs|guide
# Runs the build commands of the README, and of install.md and trainer.md in docs/cpp, as they are
# written, in a folder like the reader's. The pages' own programs take minutes to compile and run in
# other tests, so a small one stands in for them, except in the part `guide`.
# It exits with 77 if a tool is missing.
set -eu
source=$1 work=$2
rm -rf "$work"
mkdir -p "$work"
cd "$work"
ln -s "$source" scape
trap 'rm scape' EXIT # the build folder may lie within the sources
awk -f scape/tests/docs/blocks.awk scape/README.md scape/docs/cpp/install.md scape/docs/cpp/trainer.md \
  scape/docs/guide.md

need() {
  command -v "$1" >/dev/null && return
  echo "skipped: $1 is not installed"
  exit 77
}

run_and_expect_output() { # <block>
  sh -eux "$1" | tee output
  grep -q '^built with scape' output
}

expect_in_reference() { # <page> <text>
  grep -q "$2" "scape-build/api/html/$1" && return
  echo "the API reference's $1 lacks $2"
  exit 1
}

case $3 in
  host)
    need g++
    cp scape/tests/consumer/manual_app.cpp app.cpp
    cp README_1.cmake CMakeLists.txt
    run_and_expect_output README_2.sh
    rm -r build
    cp install_1.cmake CMakeLists.txt
    run_and_expect_output install_1.sh
    run_and_expect_output install_2.sh
    sed -e '/^find_package/{r install_2.cmake' -e 'd;}' install_1.cmake >CMakeLists.txt
    # The sources stand in for the download, since they need not be a repository.
    cmake -B fetched "-DFETCHCONTENT_SOURCE_DIR_SCAPE=$source"
    cmake --build fetched
    fetched/app | grep '^built with scape'
    ;;
  nccl) # with the page's changes for a machine without a GPU, and for an emulator
    need nvcc
    cp scape/tests/consumer/manual_app.cpp app.cu
    cp trainer_1.cmake CMakeLists.txt
    sed 's/-arch=native/-arch=sm_80 -cudart shared/' trainer_1.sh >nvcc.sh
    sed 's/=native/=80 -DCMAKE_CUDA_RUNTIME_LIBRARY=Shared/' trainer_2.sh >cmake.sh
    run_and_expect_output nvcc.sh
    run_and_expect_output cmake.sh
    ;;
  guide) # Its last block builds the C++ program, and then trains and resumes it.
    need g++
    sed 1d README_1.inc | g++ -std=c++20 -fsyntax-only -Iscape/include -x c++ - # has its headers
    sed 1d guide_1.inc >app.cpp
    cp guide_1.cmake CMakeLists.txt
    sh -eux guide_8.sh | grep '^step' >output
    [ "$(cut -d : -f 1 output | xargs)" = "$(seq -f 'step %g' 0 50 350 | xargs)" ]
    grep -q '^step 350: loss 0\.0' output
    ;;
  api_docs)
    need doxygen
    head -n 1 install_2.sh | cat - install_3.sh | sh -eux
    for name in packed_bitmask partitioned_topk_mask lagged_mask_allgather sparse_reduce_scatter \
      single_buffer_moment_rebuild; do
      expect_in_reference index.html ">scape::${name}[()]*</a>"
    done
    expect_in_reference annotated.html '>nccl_options</a>'
    if grep '>detail</a>' scape-build/api/html/namespaces.html; then
      echo 'the API reference lists namespace detail'
      exit 1
    fi
    ;;
  *) exit 2 ;;
esac
