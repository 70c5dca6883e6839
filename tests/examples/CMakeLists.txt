# SPDX-License-Identifier: Apache-2.0
# A run of each program. The scripts keep it short unless SCAPE_TEST_ALL is 1.
set(programs train_gpt)
if(SCAPE_TEST_ALL)
  list(APPEND programs basis_rotation)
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
set(tutorials quickstart compose paci_tutorial basis_rotation_tutorial muon)
if(merge_programs AND TARGET basis_rotation_tutorial)
  include(merged_examples.cmake)
  if(NOT SCAPE_TEST_ALL)
    set(only_merged ON)
    set_target_properties(${tutorials} PROPERTIES EXCLUDE_FROM_ALL ON)
  endif()
endif()
foreach(tutorial IN LISTS tutorials)
  if(TARGET ${tutorial} AND NOT only_merged)
    scape_register_test(${tutorial} unit 600 ${tutorial})
  endif()
endforeach()

# Where the build is only for the tests, the matrix products are still worth optimizing.
if(TARGET scape_gpt AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-Og")
  target_compile_options(scape_development INTERFACE ${SCAPE_LESS_GC})
  foreach(library scape_gpt matrix_steps)
    target_compile_options(${library} PRIVATE $<$<CONFIG:Release>:-O1>)
  endforeach()
endif()

# The unit tests of the examples. Without SCAPE_TEST_ALL they are built on request.
if(TARGET scape_gpt AND TARGET scape_doctest_main)
  file(GLOB sources CONFIGURE_DEPENDS test_*.cpp)
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    add_executable(${name} ${source})
    target_link_libraries(${name} PRIVATE
      scape_doctest_main scape_host_test sparse_training)
    set_target_properties(${name} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/tests)
    if(SCAPE_TEST_ALL)
      scape_register_test(${name} train_gpt 300 ${name})
    else()
      set_target_properties(${name} PROPERTIES EXCLUDE_FROM_ALL ON)
    endif()
  endforeach()
endif()
