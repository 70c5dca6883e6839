#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
# cuda_search.sh <cmake> <source folder>: whether the PyTorch package builds for CUDA, with
# stand-ins for CMake's search and for nvidia-smi.
set -eu
cmake=$1 work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset CUDACXX CUDA_HOME CUDAToolkit_ROOT
cat >"$work/FindCUDAToolkit.cmake" <<'END'
if(VERSION)
  set(CUDAToolkit_NVCC_EXECUTABLE "${CUDAToolkit_ROOT}/bin/nvcc")
  set(CUDAToolkit_VERSION ${VERSION})
  string(REGEX MATCH "[0-9]+" CUDAToolkit_VERSION_MAJOR ${VERSION})
  set(CUDAToolkit_FOUND ON)
endif()
END
cat >"$work/CheckLanguage.cmake" <<'END'
macro(check_language)
  if(NOT BROKEN)
    set(CMAKE_CUDA_COMPILER $ENV{CUDACXX})
  endif()
endmacro()
END
cat >"$work/choose.cmake" <<END
cmake_minimum_required(VERSION 4.4)
set(CMAKE_MODULE_PATH "$work")
include("$2/examples/pytorch/ScapeFindCuda.cmake")
message(STATUS "CUDA \${SCAPE_CUDA} \${CMAKE_CUDA_COMPILER}")
END

gpu() { # <what nvidia-smi says of the compute capability> <the driver's CUDA version>
  printf '#!/bin/sh\n[ $# = 0 ] && echo "CUDA Version: %s" || echo "%s"\n' "$2" "$1" >"$work/nvidia-smi"
  chmod +x "$work/nvidia-smi"
}

expect() { # <exit status> <text> <option of cmake>...
  expected=$1 text=$2 status=0
  shift 2
  PATH=$work:$PATH "$cmake" "$@" -P "$work/choose.cmake" >"$work/log" 2>&1 || status=$?
  [ $status = "$expected" ] && tr -s '\n ' ' ' <"$work/log" | grep -qF "$text" && return
  echo "expected status $expected and '$text', found $status: $(cat "$work/log")"
  exit 1
}

export CUDA_HOME=/toolkit
gpu 'No devices were found' ''
expect 0 'Building without CUDA'
expect 0 'CUDA ON /toolkit/bin/nvcc' -DVERSION=13.0
expect 1 'SCAPE_CUDA is on, but CMake finds no nvcc' -DSCAPE_CUDA=ON
gpu 9.0 12.8
expect 0 'CUDA ON /toolkit/bin/nvcc' -DVERSION=12.9
expect 0 'CUDA OFF' -DSCAPE_CUDA=OFF
expect 1 'has a GPU, but CMake finds no nvcc'
expect 1 'has a GPU, but /toolkit/bin/nvcc has version 12.1' -DVERSION=12.1
expect 1 "does not work with this host's C++ compiler" -DVERSION=12.9 -DBROKEN=ON
expect 1 'its driver supports CUDA 12' -DVERSION=13.0
expect 0 'CUDA ON /toolkit/bin/nvcc' -DVERSION=13.0 -DSCAPE_CUDA=ON
gpu 7.0 12.8
expect 1 'its compute capability is 7.0' -DVERSION=12.9
