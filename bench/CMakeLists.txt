# SPDX-License-Identifier: Apache-2.0
# The programs keep their released output paths, so some build folders differ from their sources'.
if(NOT TARGET scape_report)
  add_subdirectory(../examples/support examples_support)
endif()
if(TARGET scape_report)
  add_subdirectory(step/mpi network)
  add_subdirectory(scaling)
endif()
if(SCAPE_GLOO)
  add_executable(hidden_step step/gloo/hidden.cpp)
  target_link_libraries(hidden_step PRIVATE scape_development scape::core scape::gloo)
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
  add_subdirectory(primitives/cuda cuda)
endif()

# Benchmarks of release 0.2a that are now a part of another one; built on request.
function(scape_forward_benchmark old current)
  if(TARGET ${current})
    add_custom_target(${old} COMMAND ${CMAKE_COMMAND} -E create_symlink
                      $<TARGET_FILE_NAME:${current}> $<TARGET_FILE_DIR:${current}>/${old} VERBATIM)
    add_dependencies(${old} ${current})
  endif()
endfunction()
scape_forward_benchmark(bench_accumulate_and_compact bench_step)
scape_forward_benchmark(cuda_bench_accumulate_and_compact cuda_bench_step)
scape_forward_benchmark(cuda_bench_single_buffer_moment_rebuild cuda_bench_step)
