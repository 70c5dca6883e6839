# SPDX-License-Identifier: Apache-2.0
if(SCAPE_GLOO AND CMAKE_C_COMPILER_LOADED)
  add_subdirectory(features)
endif()
if(CMAKE_SYSTEM_NAME STREQUAL Linux)
  add_subdirectory(checkpoint)
endif()

scape_dependency(benchmark benchmark::benchmark libbenchmark-dev "the benchmarks are")
if(NOT benchmark_FOUND)
  return()
endif()

add_subdirectory(primitives)
add_subdirectory(collectives)
if(SCAPE_CUDA)
  add_subdirectory(primitives/cuda cuda)  # The manual runs them from the build folder `cuda`.
endif()
