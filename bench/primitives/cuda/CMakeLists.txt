# SPDX-License-Identifier: Apache-2.0
# One executable cuda_bench_* per bench_*.cu. They run on a device, or an emulator of one.
set(programs)
file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS bench_*.cu)
foreach(source IN LISTS sources)
  set(library scape::cuda)
  if(source MATCHES "^bench_(sparse_optimizer|transports)")
    if(NOT TARGET scape::nccl)
      scape_missing(NCCL libnccl-dev "the benchmark ${source} is")
      continue()
    endif()
    set(library scape::nccl)
  endif()
  string(REGEX REPLACE "\\.cu$" "" name cuda_${source})
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE
    scape_development ${library} benchmark::benchmark benchmark::benchmark_main)
  target_include_directories(${name} PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  list(APPEND programs ${name})
endforeach()

if(TARGET scape::nccl)
  add_executable(cuda_bench_collectives ../../collectives/nccl.cu)
  target_link_libraries(cuda_bench_collectives PRIVATE collectives_sweep scape::nccl)
  list(APPEND programs cuda_bench_collectives)
  add_executable(nccl_trips EXCLUDE_FROM_ALL ../../step/nccl/trips.cu)
  target_link_libraries(nccl_trips PRIVATE scape_development scape::nccl)
endif()

# One rank's step, for bench/gpu/step.py.
add_library(cuda_mirror_step SHARED mirror_step.cu)
target_link_libraries(cuda_mirror_step PRIVATE scape_development scape::cuda)

# What `bootstrap.sh gpu-bench` builds and runs.
add_custom_target(cuda_benchmarks)
add_dependencies(cuda_benchmarks ${programs} cuda_mirror_step)
file(GENERATE OUTPUT programs.txt CONTENT "$<JOIN:${programs},\n>\n")

# Registers and spills of all kernels on real architectures, as a table; needs no device.
add_custom_target(kernel_report
  COMMAND ${CMAKE_COMMAND} -E env NVCC=${CMAKE_CUDA_COMPILER}
          sh ${PROJECT_SOURCE_DIR}/cmake/kernel_report.sh
  USES_TERMINAL VERBATIM)
