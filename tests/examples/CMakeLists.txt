# SPDX-License-Identifier: Apache-2.0
# A run of each program. The scripts keep it short unless SCAPE_TEST_ALL is 1.
set(programs train_gpt)
if(SCAPE_TEST_ALL)
  list(APPEND programs paci basis_rotation)
endif()
foreach(example IN LISTS programs)
  if(TARGET ${example})
    add_test(NAME ${example}_cli
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/${example}_cli.sh $<TARGET_FILE:${example}>
                     $<IF:$<BOOL:${SCAPE_MPI}>,ON,OFF>)
    set_tests_properties(${example}_cli PROPERTIES
      LABELS ${example} TIMEOUT 600 ENVIRONMENT SCAPE_TEST_ALL=$<BOOL:${SCAPE_TEST_ALL}>)
  endif()
endforeach()
set(tutorials quickstart compose paci_tutorial basis_rotation_tutorial)
if(SCAPE_MERGE_TESTS AND NOT SCAPE_TEST_ALL AND TARGET basis_rotation_tutorial)
  include(merged_examples.cmake)
endif()
foreach(tutorial IN LISTS tutorials)
  if(TARGET merged_examples)
    scape_register_test(${tutorial} unit 600 merged_${tutorial})
  elseif(TARGET ${tutorial})
    scape_register_test(${tutorial} unit 600 ${tutorial})
  endif()
endforeach()
if(TARGET cpp17_trainer)
  add_executable(cpp17_trainer_checks cpp17_trainer.cpp)
  target_link_libraries(cpp17_trainer_checks PRIVATE
    $<IF:$<TARGET_EXISTS:merged_examples>,merged_examples,sparse_adamw>)
  target_include_directories(cpp17_trainer_checks PRIVATE ${PROJECT_SOURCE_DIR}/examples)
  set_target_properties(cpp17_trainer_checks PROPERTIES CXX_STANDARD 17)
  add_test(NAME cpp17_trainer COMMAND cpp17_trainer_checks cpp17_trainer_checkpoints)
  set_tests_properties(cpp17_trainer PROPERTIES LABELS unit TIMEOUT 600)
  if(CMAKE_CXX_FLAGS_RELEASE MATCHES "-Og")  # for the tests alone; manual.porting runs the program
    set_target_properties(cpp17_trainer PROPERTIES EXCLUDE_FROM_ALL ON)
  endif()
endif()

# The example's released C functions against the C++ optimizer. mpi/ and nccl/examples/ run them.
foreach(backend mpi nccl)
  if(TARGET sparse_adamw_${backend})
    add_executable(sparse_adamw_c_${backend} sparse_adamw_c.c sparse_adamw_c_main.cpp)
    target_link_libraries(sparse_adamw_c_${backend} PRIVATE
      sparse_adamw_${backend} scape_development scape::core scape_test_flags)
    target_include_directories(sparse_adamw_c_${backend} PRIVATE .. ${PROJECT_SOURCE_DIR}/examples)
    set_target_properties(sparse_adamw_c_${backend} PROPERTIES C_STANDARD 99 C_EXTENSIONS OFF)
    if(backend STREQUAL mpi AND NOT SCAPE_TEST_ALL)
      set_target_properties(sparse_adamw_c_mpi PROPERTIES EXCLUDE_FROM_ALL ON)
    endif()
  endif()
endforeach()

# Where the build is only for the tests, the matrix products are still worth optimizing.
if(TARGET scape_gpt AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-Og")
  target_compile_options(scape_development INTERFACE ${SCAPE_LESS_GC})
  foreach(library scape_gpt matrix_steps)
    target_compile_options(${library} PRIVATE $<$<CONFIG:Release>:-O1>)
  endforeach()
endif()

# The unit tests of the studies. Without SCAPE_TEST_ALL they are built on request.
if(TARGET scape_gpt AND TARGET scape_doctest_main)
  file(GLOB sources CONFIGURE_DEPENDS test_*.cpp)
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    add_executable(${name} ${source})
    target_link_libraries(${name} PRIVATE
      scape_doctest_main scape_core_test sparse_training stage_optimizer)
    set_target_properties(${name} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/tests)
    if(SCAPE_TEST_ALL)
      scape_register_test(${name} train_gpt 300 ${name})
    else()
      set_target_properties(${name} PROPERTIES EXCLUDE_FROM_ALL ON)
    endif()
  endforeach()
endif()
