# SPDX-License-Identifier: Apache-2.0
# The programs keep their released output paths, so some build folders differ from their sources'.
if(NOT TARGET scape_report)
  add_subdirectory(../examples/support examples_support)
endif()
if(TARGET scape_report)
  add_subdirectory(step/mpi network)
  add_subdirectory(scaling)
endif()

scape_dependency(benchmark benchmark::benchmark libbenchmark-dev "the benchmarks are")
if(NOT benchmark_FOUND)
  return()
endif()

add_subdirectory(primitives)
add_subdirectory(collectives)
if(SCAPE_CUDA)
  add_subdirectory(primitives/cuda cuda)
endif()
