# SPDX-License-Identifier: Apache-2.0
# The documentation's blocks of C++ compile, or the build fails.
file(GLOB_RECURSE pages CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/docs/*.md)
list(APPEND pages ${PROJECT_SOURCE_DIR}/README.md)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${pages} docs/blocks.awk)
set(extracted ${CMAKE_CURRENT_BINARY_DIR}/extracted)
file(MAKE_DIRECTORY ${extracted})
execute_process(COMMAND awk -f ${CMAKE_CURRENT_SOURCE_DIR}/docs/blocks.awk ${pages}
                WORKING_DIRECTORY ${extracted} COMMAND_ERROR_IS_FATAL ANY)
# An unchanged block keeps its time stamp, so that configuring again recompiles nothing.
file(GLOB blocks RELATIVE ${extracted} ${extracted}/*.inc)
foreach(name IN LISTS blocks)
  file(COPY_FILE ${extracted}/${name} ${CMAKE_CURRENT_BINARY_DIR}/${name} ONLY_IF_DIFFERENT)
endforeach()
add_library(docs_blocks OBJECT docs/blocks.cpp)
target_link_libraries(docs_blocks PRIVATE
  scape_development $<TARGET_NAME_IF_EXISTS:scape::mpi> $<TARGET_NAME_IF_EXISTS:scape::gloo>)
target_include_directories(docs_blocks PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
# Nothing calls the blocks, so with -fwhole-program GCC checks them and generates no code.
target_compile_options(docs_blocks PRIVATE $<$<CXX_COMPILER_ID:GNU>:-fwhole-program>)
set_source_files_properties(docs/blocks.cpp PROPERTIES
  COMPILE_OPTIONS "$<IF:$<CXX_COMPILER_ID:GNU>,-Og,-O0>;-Wno-unused;-Wno-sign-conversion")

scape_dependency(doctest doctest::doctest doctest-dev "the unit tests are")

if(doctest_FOUND)
  add_library(scape_doctest_main OBJECT support/doctest_main.cpp)
  target_link_libraries(scape_doctest_main PUBLIC scape_development doctest::doctest)
  target_compile_definitions(scape_doctest_main PUBLIC DOCTEST_CONFIG_SUPER_FAST_ASSERTS)
  # Under clang, doctest 2.4 includes <ciso646>, in which libstdc++ has a #warning.
  target_compile_options(scape_doctest_main PUBLIC $<$<COMPILE_LANG_AND_ID:CXX,Clang>:-Wno-cpp>)
  target_link_libraries(scape_doctest_main PRIVATE scape_test_flags)

  include(host.cmake)
  if(SCAPE_MPI)
    add_custom_target(mpi_tests)
    add_dependencies(mpi_tests docs_blocks)
    add_subdirectory(mpi)
  endif()
  if(SCAPE_GLOO)
    add_subdirectory(gloo)
  endif()
  if(SCAPE_CUDA)
    add_custom_target(cuda_tests)
    add_subdirectory(cuda)
    if(TARGET scape::nccl)
      add_subdirectory(nccl)
    else()
      scape_missing(NCCL libnccl-dev "the tests of the NCCL communicator are")
    endif()
  endif()
endif()

include(merged_programs.cmake)
add_subdirectory(c)
add_subdirectory(examples)
add_test(NAME docs COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/docs.sh ${PROJECT_SOURCE_DIR})
set_tests_properties(docs PROPERTIES LABELS headers)
function(scape_add_manual_tests)
  if(NOT SCAPE_TEST_ALL)
    set(SCAPE_TEST_PACKAGE OFF)  # following the manual's installation is a test of packaging
  endif()
  add_subdirectory(docs)
endfunction()
scape_add_manual_tests()
add_test(NAME docs_commands COMMAND env python3 ${CMAKE_CURRENT_SOURCE_DIR}/docs/commands.py)
set_tests_properties(docs_commands PROPERTIES LABELS headers SKIP_RETURN_CODE 127)  # no python3

if(SCAPE_TEST_PACKAGE)
  add_subdirectory(headers)
  add_subdirectory(compile_fail)
  if(SCAPE_TEST_ALL)
    add_subdirectory(consumer)
  endif()
endif()
