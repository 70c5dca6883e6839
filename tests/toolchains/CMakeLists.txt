# SPDX-License-Identifier: Apache-2.0
# This project builds a small part of the tests, for .ci/toolchains.sh to run with other compilers.
cmake_minimum_required(VERSION 4.4)
project(scape_toolchains LANGUAGES CXX)

file(REAL_PATH ../.. root)
set(CMAKE_DISABLE_FIND_PACKAGE_CUDAToolkit ON)
add_subdirectory(${root} scape)
set(SCAPE_WERROR ON)
include(${root}/cmake/ScapeDevelopment.cmake)
link_libraries(scape_development)
# GCC compiles faster if it collects garbage only above 1 GB.
add_compile_options($<$<CXX_COMPILER_ID:GNU>:--param=ggc-min-heapsize=1000000>)

add_executable(same_bits same_bits.cpp)
target_link_libraries(same_bits PRIVATE scape::scape)
target_compile_options(same_bits PRIVATE -Wpedantic)

add_library(update_rules OBJECT update_rules.cpp)

# A compiler with its own sysroot must see doctest, but not the system headers beside it.
find_file(DOCTEST_HEADER doctest/doctest.h REQUIRED)
configure_file(${DOCTEST_HEADER} third_party/doctest/doctest.h COPYONLY)

# One of the primitives' tests includes the code blocks of these pages.
set(pages ${root}/docs/cpp/primitives.md ${root}/docs/cpp/extending.md)
add_custom_command(OUTPUT primitives_1.inc COMMAND awk -f ${root}/tests/docs/blocks.awk ${pages}
                   DEPENDS ${pages} ${root}/tests/docs/blocks.awk VERBATIM)

file(GLOB sources CONFIGURE_DEPENDS ${root}/tests/primitives/test_*.cpp)
set(main ${root}/tests/support/doctest_main.cpp)
add_executable(primitives ${sources} ${main} primitives_1.inc)
set_target_properties(primitives PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0)
set_source_files_properties(${main} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS -O0)
target_link_libraries(primitives PRIVATE scape::scape)
target_include_directories(primitives PRIVATE ${root}/tests ${PROJECT_BINARY_DIR})
target_include_directories(primitives SYSTEM PRIVATE ${PROJECT_BINARY_DIR}/third_party)
target_compile_definitions(primitives PRIVATE DOCTEST_CONFIG_SUPER_FAST_ASSERTS)
target_compile_options(primitives PRIVATE -Og $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
