# SPDX-License-Identifier: Apache-2.0
# The documentation's blocks of C++ compile, or the build fails.
file(GLOB pages CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/README.md ${PROJECT_SOURCE_DIR}/docs/*.md)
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
target_link_libraries(docs_blocks PRIVATE scape_development $<TARGET_NAME_IF_EXISTS:scape::mpi>)
target_include_directories(docs_blocks PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
set_source_files_properties(docs/blocks.cpp PROPERTIES
  COMPILE_OPTIONS "-O0;-Wno-unused;-Wno-sign-conversion")

scape_dependency(doctest doctest::doctest doctest-dev "the unit tests are")

if(doctest_FOUND)
  add_library(scape_doctest_main OBJECT support/doctest_main.cpp)
  target_link_libraries(scape_doctest_main PUBLIC scape_development doctest::doctest)
  target_compile_definitions(scape_doctest_main PUBLIC DOCTEST_CONFIG_SUPER_FAST_ASSERTS)

  file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS
       primitives/test_*.cpp comm/test_*.cpp optim/test_*.cpp checkpoint/test_*.cpp
       examples/test_*.cpp compat/test_*.cpp)
  list(PREPEND sources optim/test_sparse_optimizer.cpp)  # takes longest to compile, so it starts first
  list(REMOVE_DUPLICATES sources)
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    if(TARGET ${name})  # merged
      continue()
    elseif(name MATCHES "^test_(gpt|paci|basis_rotation|rotated_adam|sparse_matrix_optimizer)$")
      if(TARGET scape_gpt)
        scape_add_test(${name} SOURCES ${source} LIBRARIES scape_gpt LABELS train_gpt)
        target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-O1>)
      endif()
    else()
      scape_add_test(${name} SOURCES ${source})
      # Tests of kernels run longer than they compile, the others the other way round.
      if(name MATCHES "^test_compat")
        target_compile_definitions(${name} PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
        target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-O0>)
      elseif(name MATCHES "mask|float16|rules")
        target_compile_options(${name} PRIVATE -O1)
      elseif(name MATCHES "test_(checkpoint|sparse_optimizer)$")
        # All of it holds under -ffast-math too; the other tests look for NaN themselves.
        target_compile_options(${name} PRIVATE -O1 $<$<CONFIG:Release>:-ffast-math>)
      elseif(name STREQUAL test_own_communicator)
        target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-Ofast>)
      else()
        target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-O0>)
        list(APPEND alike ${name})  # compiled with the same options, so they can share headers
      endif()
    endif()
  endforeach()
  if(TARGET test_basis_rotation)
    target_link_libraries(test_basis_rotation PRIVATE matrix_steps)
    target_link_libraries(test_sparse_matrix_optimizer PRIVATE sparse_training)
    target_include_directories(test_sparse_matrix_optimizer PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
    # Compiles faster. The examples' tests run the vectorized code.
    target_compile_definitions(test_rotated_adam PRIVATE EIGEN_DONT_VECTORIZE)
    target_link_libraries(test_paci PRIVATE stage_optimizer)
    foreach(name test_basis_rotation test_sparse_matrix_optimizer test_paci)
      target_compile_options(${name} PRIVATE $<$<CONFIG:Release>:-O0>)  # the libraries do the work
    endforeach()
  endif()
  set_tests_properties(test_threads PROPERTIES COST 1)  # waits for deadlines, so it starts first
  foreach(name test_primitives test_own_rule)  # with blocks of the documentation
    target_include_directories(${name} PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
  endforeach()
  # Under ThreadSanitizer CI builds too few of these to repay a precompiled header.
  if(NOT (SCAPE_MERGE_TESTS AND SCAPE_SANITIZE STREQUAL thread))
    list(REMOVE_ITEM alike test_error)
    target_precompile_headers(test_error PRIVATE <doctest/doctest.h> <scape/scape.hpp>)
    foreach(name IN LISTS alike)
      target_precompile_headers(${name} REUSE_FROM test_error)
    endforeach()
  endif()

  if(SCAPE_MPI)
    add_custom_target(mpi_tests)
    add_dependencies(mpi_tests docs_blocks)
    add_subdirectory(mpi)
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

add_subdirectory(compat)

foreach(example train_gpt paci basis_rotation)
  if(TARGET ${example})
    add_test(NAME ${example}_cli
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/examples/${example}_cli.sh $<TARGET_FILE:${example}>
                     $<IF:$<BOOL:${SCAPE_MPI}>,ON,OFF>)
    set_tests_properties(${example}_cli PROPERTIES LABELS ${example} TIMEOUT 600)
  endif()
endforeach()
if(TARGET quickstart)
  add_test(NAME quickstart COMMAND quickstart)
  add_test(NAME compose COMMAND compose)
  set_tests_properties(quickstart compose PROPERTIES LABELS unit TIMEOUT 600)
endif()
add_test(NAME docs COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/docs.sh ${PROJECT_SOURCE_DIR})
set_tests_properties(docs PROPERTIES LABELS headers)
add_subdirectory(docs)
add_test(NAME docs_commands COMMAND env python3 ${CMAKE_CURRENT_SOURCE_DIR}/docs/commands.py)
set_tests_properties(docs_commands PROPERTIES LABELS headers SKIP_RETURN_CODE 127)  # no python3

if(SCAPE_TEST_PACKAGE)
  add_subdirectory(headers)
  add_subdirectory(compile_fail)
  add_subdirectory(consumer)
endif()
