# SPDX-License-Identifier: Apache-2.0
if(NOT TARGET scape_report)
  add_subdirectory(../examples/support examples_support)
endif()
if(TARGET scape_report)
  add_subdirectory(network)
  add_subdirectory(scaling)
endif()

scape_dependency(benchmark benchmark::benchmark libbenchmark-dev "the benchmarks are")
if(NOT benchmark_FOUND)
  return()
endif()

file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS bench_*.cpp)
foreach(source IN LISTS sources)
  string(REGEX REPLACE "\\.cpp$" "" name ${source})
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE
    scape_development benchmark::benchmark benchmark::benchmark_main)
  target_include_directories(${name} PRIVATE ${CMAKE_CURRENT_SOURCE_DIR})
  target_compile_options(${name} PRIVATE -O3)
endforeach()

add_subdirectory(collectives)
if(SCAPE_CUDA)
  add_subdirectory(cuda)
endif()
