# SPDX-License-Identifier: Apache-2.0
add_executable(scaling scaling.cpp)
target_link_libraries(scaling PRIVATE scape_report scape::scape)

if(SCAPE_BUILD_TESTS)
  add_test(NAME scaling_cli
           COMMAND sh ${PROJECT_SOURCE_DIR}/tests/scaling_cli.sh $<TARGET_FILE:scaling>)
  set_tests_properties(scaling_cli PROPERTIES LABELS bench TIMEOUT 120)
endif()
