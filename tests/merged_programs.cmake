# SPDX-License-Identifier: Apache-2.0
# Small programs spend most of their compile time on templates that the unit tests instantiate too.
# A build that serves only the tests therefore compiles them inside a unity program, and runs each
# as a test case. With SCAPE_TEST_ALL, they are also built and run alone.
if(TARGET tests_core AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-Og")
  set(merge_programs ON)
endif()

# Compiles `code` ahead of a unity program's tests, as the header <name>.hpp.
function(scape_merge_code program name code)
  set(header ${CMAKE_CURRENT_BINARY_DIR}/${name}.hpp)
  file(CONFIGURE OUTPUT ${header} CONTENT "${code}")
  target_compile_options(${program} PRIVATE "SHELL:-include \"${header}\"")
endfunction()

# Adds the test merged.<name>, which passes if the function `entry` returns 0, as main() would.
# Usage: scape_add_merged_test(<program> <name> <entry> [<argument>])
function(scape_add_merged_test program name entry)
  list(TRANSFORM ARGN REPLACE ".+" "\"\\0\"")
  scape_merge_code(${program} run_${name} "#include \"support/run_main.hpp\"
TEST_CASE(\"main\" * doctest::test_suite(\"${name}\")) {
  CHECK(scape::testing::run_main(${entry}, {\"./merged_${name}\", ${ARGN}}) == 0);
}\n")
  scape_register_test(merged.${name} unit 600 ${program} --test-suite=${name})
  set_tests_properties(merged.${name} PROPERTIES FAIL_REGULAR_EXPRESSION "test cases: +0 ")
endfunction()
