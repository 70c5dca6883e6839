# SPDX-License-Identifier: Apache-2.0
# Each test_*.cpp here is a target and a test gloo_*. Its ranks connect on loopback.
add_library(scape_gloo_test INTERFACE)
target_link_libraries(scape_gloo_test INTERFACE scape_host_test scape::gloo)
target_compile_definitions(scape_gloo_test INTERFACE SCAPE_TEST_GLOO)

add_custom_target(gloo_tests)
scape_add_test_folder(tests_gloo gloo PREFIX gloo LIBRARIES scape_doctest_main scape_gloo_test)
foreach(name IN LISTS names)
  add_dependencies(gloo_tests ${${name}_program})
  scape_register_test(${name} gloo 600 ${${name}_command})
  set_tests_properties(${name} PROPERTIES COST 1)  # They wait for timeouts, so they start first.
endforeach()

if(TARGET two_sites)
  add_dependencies(gloo_tests two_sites)
  scape_register_test(two_sites gloo 300 sh ${PROJECT_SOURCE_DIR}/examples/two_sites/run.sh
                      $<TARGET_FILE:two_sites> 150)
  scape_register_test(two_hosts gloo 120 sh ${CMAKE_CURRENT_SOURCE_DIR}/two_hosts.sh
                      $<TARGET_FILE:two_sites>)
  set_tests_properties(two_hosts PROPERTIES SKIP_RETURN_CODE 77)
endif()
