# SPDX-License-Identifier: Apache-2.0
# A small project that uses scape from outside, once in each of the supported ways.
function(scape_add_consumer_test way)
  add_test(NAME consumer.${way}
           COMMAND ${CMAKE_COMMAND} -DWAY=${way} -DSOURCE=${PROJECT_SOURCE_DIR}
                   -DBUILD=${PROJECT_BINARY_DIR} -DVERSION=${PROJECT_VERSION}
                   -DWORK=${CMAKE_CURRENT_BINARY_DIR}/${way} -DGENERATOR=${CMAKE_GENERATOR}
                   -DCXX=${CMAKE_CXX_COMPILER}
                   -P ${CMAKE_CURRENT_FUNCTION_LIST_DIR}/check.cmake)
  set_tests_properties(consumer.${way} PROPERTIES LABELS consumer TIMEOUT 300
                       SKIP_REGULAR_EXPRESSION "skipped: ")
endfunction()

scape_add_consumer_test(fetch_content)
scape_add_consumer_test(copied_headers)
if(SCAPE_INSTALL)
  scape_add_consumer_test(installed_package)
  scape_add_consumer_test(build_tree_package)
  scape_add_consumer_test(pkg_config)
endif()
if(CPACK_GENERATOR)
  scape_add_consumer_test(binary_archives)
  scape_add_consumer_test(source_archives)
endif()

foreach(script gpu_architectures cuda_search)
  add_test(NAME consumer.${script}
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/${script}.sh ${CMAKE_COMMAND}
                   ${PROJECT_SOURCE_DIR})
endforeach()
