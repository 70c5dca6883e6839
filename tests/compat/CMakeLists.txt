# SPDX-License-Identifier: Apache-2.0
# c2d1980's quickstart, byte for byte. Its loss starts at 0.5 and ends at 0.0117 with that release.
add_executable(quickstart_c2d1980 quickstart_c2d1980.cpp)
target_link_libraries(quickstart_c2d1980 PRIVATE scape_development)
target_compile_definitions(quickstart_c2d1980 PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
add_test(NAME quickstart_c2d1980
         COMMAND sh -c "out=$(\"$0\") && echo \"$out\" && echo \"$out\" | grep -q 'step  500  loss 0[.]01'"
                 $<TARGET_FILE:quickstart_c2d1980>)
set_tests_properties(quickstart_c2d1980 PROPERTIES LABELS unit TIMEOUT 600)

# Sanitizers reserve more address space than the cap allows.
if(TARGET test_size_limits AND NOT SCAPE_SANITIZE)
  add_test(NAME test_size_limits.capped
           COMMAND sh -c "ulimit -v 2000000 && exec \"$0\"" $<TARGET_FILE:test_size_limits>)
  set_tests_properties(test_size_limits.capped PROPERTIES LABELS unit TIMEOUT 120)
endif()
