#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# porting.sh <source folder>: builds examples/cpp17_trainer with the commands of 0.5.0's manual.
set -eu
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
ln -s "$1/examples" "$1/include" .
g++ -std=c++20 -O2 -march=native -DSCAPE_NO_DEPRECATED -Iinclude -c examples/cpp17_trainer/sparse_adamw.cpp
g++ -std=c++17 -O2 -march=native -pthread examples/cpp17_trainer/train.cpp sparse_adamw.o -o train
./train | tee output
grep -q '^scape  loss 0\.000., 1 step skipped, 3\.8 %' output
