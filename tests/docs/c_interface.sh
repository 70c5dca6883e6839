#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# c_interface.sh <source folder> <launcher>...: the CMake project of docs/cpp/c.md trains from an
# installation, with settings that scape's own source file must not inherit.
set -eu
source=$1
shift
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
awk -f "$source/tests/docs/blocks.awk" "$source/docs/cpp/c.md"
sed 's/LANGUAGES C CXX/LANGUAGES C/' c_1.cmake >CMakeLists.txt
cmake -S "$source" -B scape -DSCAPE_BUILD_TESTS=OFF -DSCAPE_BUILD_EXAMPLES=OFF -DSCAPE_BUILD_BENCH=OFF
cmake --install scape --prefix "$work/prefix" >/dev/null
cp prefix/share/doc/scape/c_interface/train_mpi.c prefix/share/doc/scape/c_interface/model.h .
# The installation also has what the page's commands without CMake name.
grep -oh 'PREFIX/[^ ]*' c_1.sh c_2.sh | sed s/PREFIX/prefix/ | xargs ls >/dev/null
cmake -B build "-DCMAKE_PREFIX_PATH=$work/prefix" "-DMPI_CXX_COMPILER=${MPICXX:-mpicxx}" \
  -DCMAKE_BUILD_TYPE=None -DCMAKE_CXX_STANDARD=11 -DCMAKE_CXX_FLAGS=-fno-exceptions
cmake --build build
sh "$source/tests/mpi/c_trainer.sh" "$work/build/train" "$@"
