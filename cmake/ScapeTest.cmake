# SPDX-License-Identifier: Apache-2.0
option(SCAPE_MERGE_TESTS "Compile host tests that share templates as unity builds" OFF)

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

# Compiles <name>.cpp of several tests as one translation unit (a unity build), so that the
# templates they share are instantiated once. Each name stays a target and a ctest entry, which runs
# its own cases in a process of its own. The files must not define the same name, and a file with
# using-directives or global variables comes last.
# Usage: scape_merge_tests(<program> <name>...)
function(scape_merge_tests program)
  set(source "#include <doctest/doctest.h>\n")
  foreach(name IN LISTS ARGN)
    string(APPEND source "TEST_SUITE_BEGIN(\"${name}\");\n#include \"${name}.cpp\"\n")
    add_custom_target(${name})
    add_dependencies(${name} ${program})
    scape_register_test(${name} unit 120 ${program} --test-suite=${name})
    set_tests_properties(${name} PROPERTIES FAIL_REGULAR_EXPRESSION "test cases: +0 ")
  endforeach()
  file(CONFIGURE OUTPUT ${program}.cpp CONTENT "${source}")
  scape_add_test_program(${program} ${CMAKE_CURRENT_BINARY_DIR}/${program}.cpp)
  # GCC warns of types from anonymous namespaces in any file but the main one.
  target_compile_options(${program} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)
endfunction()
