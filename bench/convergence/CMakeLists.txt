# SPDX-License-Identifier: Apache-2.0
# A project of its own, which native.py configures. It builds against the headers in SCAPE_HEADERS.
cmake_minimum_required(VERSION 4.4)
project(scape_convergence LANGUAGES CXX)

include(../../cmake/ScapeStandards.cmake)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)
set(SCAPE_BUILD_EXAMPLES ON)
set(SCAPE_NATIVE ON)
add_subdirectory(../.. scape EXCLUDE_FROM_ALL)
set_target_properties(scape PROPERTIES INTERFACE_INCLUDE_DIRECTORIES "${SCAPE_HEADERS}")

# Each weight format has its own module, so a run compiles only the optimizer that it needs.
foreach(target ranks ranks_bfloat16)
  add_library(${target} MODULE ranks.cpp)
  target_link_libraries(${target} PRIVATE scape_development)
  set_target_properties(${target} PROPERTIES CXX_VISIBILITY_PRESET hidden)
endforeach()
target_compile_definitions(ranks_bfloat16 PRIVATE SCAPE_BENCH_BFLOAT16)

add_library(llama MODULE llama_gradient.cpp)
target_link_libraries(llama PRIVATE scape_eigen)
target_compile_options(llama PRIVATE -ffp-contract=fast)
set_target_properties(llama PROPERTIES CXX_VISIBILITY_PRESET hidden)
