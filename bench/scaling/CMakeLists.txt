# SPDX-License-Identifier: Apache-2.0
add_library(scaling_old_flags OBJECT old_flags.cpp)  # needs the deprecated scape::cost_model
target_compile_definitions(scaling_old_flags PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
target_link_libraries(scaling_old_flags PRIVATE scape_report)

add_executable(scaling scaling.cpp)
target_link_libraries(scaling PRIVATE scaling_old_flags scape_report scape::core)

if(SCAPE_BUILD_TESTS)
  add_test(NAME scaling_cli
           COMMAND sh ${PROJECT_SOURCE_DIR}/tests/scaling_cli.sh $<TARGET_FILE:scaling>)
  set_tests_properties(scaling_cli PROPERTIES LABELS bench TIMEOUT 120)
endif()
