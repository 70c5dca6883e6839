# SPDX-License-Identifier: Apache-2.0
# Defaults for a build that runs on GPU nodes other than this machine, such as one on a login node.
# The PyTorch package and the cuda presets include it before they enable CUDA.
include(CheckLanguage)
include(CheckCXXSourceRuns)

option(SCAPE_ALL_GPUS "The default architectures include 7.5, 8.9 and 12.x, installed or not" OFF)

# The GPUs that get machine code: those of training clusters, and this machine's. For any other the
# driver compiles PTX while the peers wait, or fails if it is older than the toolkit.
function(scape_needed_gpus result)
  set(needed sm_80 sm_90 sm_100)
  execute_process(COMMAND nvidia-smi --query-gpu=compute_cap --format=csv,noheader
                  OUTPUT_VARIABLE installed ERROR_QUIET TIMEOUT 30)
  if(SCAPE_ALL_GPUS OR installed MATCHES "(^|\n)7\\.5")
    list(APPEND needed sm_75)
  endif()
  # Ada runs sm_80 code too, but NVIDIA recommends sm_89 for its doubled FP32 rate.
  if(SCAPE_ALL_GPUS OR installed MATCHES "(^|\n)8\\.9")
    list(APPEND needed sm_89)
  endif()
  if(SCAPE_ALL_GPUS OR installed MATCHES "(^|\n)12\\.")
    list(APPEND needed sm_120)
  endif()
  execute_process(COMMAND "${CMAKE_CUDA_COMPILER}" --list-gpu-code
                  OUTPUT_VARIABLE known ERROR_QUIET OUTPUT_STRIP_TRAILING_WHITESPACE)
  string(REPLACE "\n" "|" known "${known}")
  list(FILTER needed INCLUDE REGEX "^(${known})$")
  set(${result} ${needed} PARENT_SCOPE)
endfunction()

# All machine code comes from the PTX of 7.5. Making PTX takes over twice as long as assembling it,
# and that of 8.0 would only save a few shuffles per warp reduction.
if(SCAPE_CUDA AND NOT DEFINED CMAKE_CUDA_ARCHITECTURES AND NOT DEFINED ENV{CUDAARCHS})
  set(CMAKE_CUDA_ARCHITECTURES 75-virtual)
  check_language(CUDA)
  scape_needed_gpus(scape_gpus)
  foreach(gpu IN LISTS scape_gpus)
    add_compile_options($<$<COMPILE_LANGUAGE:CUDA>:--generate-code=arch=compute_75,code=${gpu}>)
  endforeach()
  message(STATUS "CUDA architectures: ${scape_gpus}, and PTX for the others")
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
