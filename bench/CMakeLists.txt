# SPDX-License-Identifier: Apache-2.0
if(SCAPE_GLOO)
  add_executable(hidden_step step/gloo/hidden.cpp)
  target_link_libraries(hidden_step PRIVATE scape_development scape::gloo)
  if(CMAKE_C_COMPILER_LOADED)
    add_subdirectory(features)
  endif()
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
