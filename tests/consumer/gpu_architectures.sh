#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# gpu_architectures.sh <cmake> <source folder>: the GPUs that ScapeGpuNodes.cmake builds for, with
# stand-ins for nvcc and nvidia-smi.
set -eu
cmake=$1 work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset CUDAARCHS
cat >"$work/choose.cmake" <<END
cmake_minimum_required(VERSION 4.4)
macro(add_compile_options option)
  string(REGEX MATCH "sm_[0-9]+" code "\${option}")
  list(APPEND CMAKE_CUDA_ARCHITECTURES \${code})
endmacro()
include("$2/cmake/ScapeGpuNodes.cmake")
message(STATUS "\${CMAKE_CUDA_ARCHITECTURES}")
END

stand_in() { # <program> <its lines, separated by spaces>
  printf '#!/bin/sh\nprintf "%%s\\n" %s\n' "$2" >"$work/$1"
  chmod +x "$work/$1"
}

expect() { # <architectures> <option of cmake>...
  expected=$1
  shift
  found=$(PATH=$work:$PATH "$cmake" -DSCAPE_CUDA=ON "-DCMAKE_CUDA_COMPILER=$work/nvcc" "$@" \
    -P "$work/choose.cmake" | tail -n 1)
  [ "$found" = "-- $expected" ] && return
  echo "expected $expected, found $found"
  exit 1
}

stand_in nvcc 'sm_70 sm_75 sm_80 sm_86 sm_89 sm_90 sm_100 sm_120'
stand_in nvidia-smi 'No devices were found'
expect '75-virtual;sm_80;sm_90;sm_100'
expect '75-virtual;sm_80;sm_90;sm_100;sm_75;sm_89;sm_120' -DSCAPE_ALL_GPUS=ON
expect 86 -DCMAKE_CUDA_ARCHITECTURES=86
stand_in nvidia-smi '7.0 8.6 12.1'
expect '75-virtual;sm_80;sm_90;sm_100;sm_120'
stand_in nvidia-smi '8.9 8.9'
expect '75-virtual;sm_80;sm_90;sm_100;sm_89'
stand_in nvcc 'sm_75 sm_80 sm_90'
stand_in nvidia-smi '7.5 7.5 12.0'
expect '75-virtual;sm_80;sm_90;sm_75'
