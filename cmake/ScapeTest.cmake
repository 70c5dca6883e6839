# SPDX-License-Identifier: Apache-2.0
option(SCAPE_TEST_ALL "Also build and run the long tests: sweeps, repeats, studies, packaging" ON)
option(SCAPE_MERGE_TESTS "Compile the host tests of a folder as one translation unit" ON)

# The flags of the host tests. GCC compiles -Og about as fast as -O0, and the tests run much faster.
add_library(scape_test_flags INTERFACE)
# GCC collects garbage only above 1 GB, which saves time and changes no code.
set(SCAPE_LESS_GC $<$<COMPILE_LANG_AND_ID:CXX,GNU>:--param=ggc-min-heapsize=1000000>)
target_compile_options(scape_test_flags INTERFACE
  $<$<AND:$<COMPILE_LANGUAGE:CXX>,$<CONFIG:Release>>:-Og> ${SCAPE_LESS_GC})

# scape_add_test_program(<program> <source>...)
function(scape_add_test_program program)
  add_executable(${program} ${ARGN})
  target_link_libraries(${program} PRIVATE scape_doctest_main scape_development doctest::doctest)
  target_include_directories(${program} PRIVATE ${PROJECT_SOURCE_DIR}/tests)
endfunction()

# scape_register_test(<name> <labels> <timeout in seconds> <command>...)
function(scape_register_test name labels timeout)
  if(SCAPE_SANITIZE)
    math(EXPR timeout "${timeout} * 5")
  endif()
  add_test(NAME ${name} COMMAND ${ARGN})
  set_tests_properties(${name} PROPERTIES LABELS "${labels}" TIMEOUT ${timeout})
endfunction()

# One doctest executable and one ctest entry.
# Usage: scape_add_test(<name> [SOURCES <file>...] [LIBRARIES <target>...] [LABELS <label>...]
#                       [TIMEOUT <seconds>] [ARGUMENTS <argument>...])
# SOURCES defaults to <name>.cpp, LABELS to unit, TIMEOUT to 120.
function(scape_add_test name)
  cmake_parse_arguments(arg "" "TIMEOUT" "SOURCES;LIBRARIES;LABELS;ARGUMENTS" ${ARGN})
  if(NOT arg_SOURCES)
    set(arg_SOURCES ${name}.cpp)
  endif()
  if(NOT arg_LABELS)
    set(arg_LABELS unit)
  endif()
  if(NOT arg_TIMEOUT)
    set(arg_TIMEOUT 120)
  endif()
  scape_add_test_program(${name} ${arg_SOURCES})
  target_link_libraries(${name} PRIVATE ${arg_LIBRARIES})
  scape_register_test(${name} "${arg_LABELS}" ${arg_TIMEOUT} ${name} ${arg_ARGUMENTS})
endfunction()

# Builds the files test_*.cpp of a list of folders.
# Usage: scape_add_test_folder(<program> <folders> LIBRARIES <target>... [PREFIX <prefix>]
#                              [ONLY <name>...] [ALONE <name>...] [SKIP <name>...])
#
# <program> is a unity build, so that the templates which the files share are instantiated once. The
# files must therefore not define the same name. It leaves out the files in ALONE, and those not in
# ONLY if that is given. Each file is also a target of its own, named as the file or with <prefix>
# in place of `test`, which is built on request unless it was left out. SKIP ignores files.
#
# Sets `names` to the files' targets. For each, <name>_command runs its cases, and <name>_program
# is the target that this needs.
function(scape_add_test_folder program folders)
  cmake_parse_arguments(arg "" "PREFIX" "LIBRARIES;ONLY;ALONE;SKIP" ${ARGN})
  set(sources "")
  foreach(folder IN LISTS folders)
    file(GLOB found CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/tests/${folder}/test_*.cpp)
    list(APPEND sources ${found})
  endforeach()
  set(names "")
  set(unity "")
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    if(arg_PREFIX)
      string(REGEX REPLACE "^test" ${arg_PREFIX} name ${name})
    endif()
    if(name IN_LIST arg_SKIP)
      continue()
    endif()
    list(APPEND names ${name})
    add_executable(${name} ${source})
    target_link_libraries(${name} PRIVATE ${arg_LIBRARIES})
    if(NOT SCAPE_MERGE_TESTS OR name IN_LIST arg_ALONE OR (arg_ONLY AND NOT name IN_LIST arg_ONLY))
      set(${name}_program ${name} PARENT_SCOPE)
      set(${name}_command $<TARGET_FILE:${name}> PARENT_SCOPE)
    else()
      set_target_properties(${name} PROPERTIES EXCLUDE_FROM_ALL ON)
      string(APPEND unity "TEST_SUITE_BEGIN(\"${name}\");\n#include \"${source}\"\n")
      set(${name}_program ${program} PARENT_SCOPE)
      set(${name}_command $<TARGET_FILE:${program}> --test-suite=${name} PARENT_SCOPE)
    endif()
  endforeach()
  set(names ${names} PARENT_SCOPE)
  if(NOT unity STREQUAL "")
    file(CONFIGURE OUTPUT ${program}.cpp CONTENT "#include <doctest/doctest.h>\n${unity}")
    add_executable(${program} ${CMAKE_CURRENT_BINARY_DIR}/${program}.cpp)
    target_link_libraries(${program} PRIVATE ${arg_LIBRARIES})
    # GCC warns of types from anonymous namespaces in any file but the main one.
    target_compile_options(${program} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
  endif()
endfunction()

# Makes a test part of a subset, which is a label and the target <subset>_tests.
function(scape_add_to_subset subset test program)
  if(NOT TARGET ${subset}_tests)
    add_custom_target(${subset}_tests)
  endif()
  add_dependencies(${subset}_tests ${program})
  set_property(TEST ${test} APPEND PROPERTY LABELS ${subset})
endfunction()
