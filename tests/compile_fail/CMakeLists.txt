# SPDX-License-Identifier: Apache-2.0
# The compiler refuses every line of refused.cpp that ends in `// expect: <text>`, and says the text.
add_test(NAME compile_fail
         COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/check.sh ${CMAKE_CURRENT_SOURCE_DIR}/refused.cpp
                 ${CMAKE_CXX_COMPILER} -std=c++20 -fsyntax-only -I${PROJECT_SOURCE_DIR}/include)
set_tests_properties(compile_fail PROPERTIES LABELS compile_fail TIMEOUT 120)

if(SCAPE_TEST_ALL)
  add_test(NAME compile_fail.one_error
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/one_error.sh ${CMAKE_CURRENT_SOURCE_DIR}/one_error.cpp
                   ${CMAKE_CXX_COMPILER} -std=c++20 -fsyntax-only
                   -I${PROJECT_SOURCE_DIR}/include)
  set_tests_properties(compile_fail.one_error PROPERTIES LABELS compile_fail TIMEOUT 120)
endif()
