# SPDX-License-Identifier: Apache-2.0
# Defaults for a build that runs on GPU nodes other than this machine, such as one on a login node.
# The PyTorch package and the cuda presets include it before they enable CUDA.
include(CheckLanguage)
include(CheckCXXSourceRuns)

# Without machine code the driver compiles PTX at the first step, while the peers wait. Later
# architectures than these get the PTX of 8.0.
if(NOT DEFINED CMAKE_CUDA_ARCHITECTURES AND NOT DEFINED ENV{CUDAARCHS})
  set(CMAKE_CUDA_ARCHITECTURES 75-real 80 90-real)
  check_language(CUDA)
  execute_process(COMMAND "${CMAKE_CUDA_COMPILER}" --list-gpu-code
                  OUTPUT_VARIABLE scape_known_gpus ERROR_QUIET)
  foreach(capability 100 120)
    if(scape_known_gpus MATCHES "sm_${capability}")
      list(APPEND CMAKE_CUDA_ARCHITECTURES ${capability}-real)
    endif()
  endforeach()
  message(STATUS "CUDA architectures: ${CMAKE_CUDA_ARCHITECTURES}")
endif()

# Host code needs FMA to match a GPU bitwise, and AVX2 to be fast. Arm's baseline has FMA.
if(SCAPE_NATIVE STREQUAL "" AND NOT CMAKE_CROSSCOMPILING)
  check_cxx_source_runs([[
    int main() { return !(__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")); }
  ]] SCAPE_HOST_HAS_AVX2)
  if(SCAPE_HOST_HAS_AVX2)
    add_compile_options($<$<COMPILE_LANGUAGE:CXX>:-march=x86-64-v3>
                        $<$<COMPILE_LANGUAGE:CUDA>:-Xcompiler=-march=x86-64-v3>)
  endif()
endif()
