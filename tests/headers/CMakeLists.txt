# SPDX-License-Identifier: Apache-2.0
# The public headers compile without warnings: together, and with SCAPE_TEST_ALL each
# alone. All these translation units make one program, so a function that is not inline fails to link.
file(GLOB_RECURSE headers RELATIVE ${PROJECT_SOURCE_DIR}/include CONFIGURE_DEPENDS
     ${PROJECT_SOURCE_DIR}/include/scape/*.hpp)
list(FILTER headers EXCLUDE REGEX "^scape/detail/")
list(REMOVE_ITEM headers scape/context/cuda.hpp scape/comm/nccl.hpp scape/comm/mpi.hpp
     scape/hierarchy/nccl.hpp scape/hierarchy/mpi.hpp
     scape/comm/gloo.hpp scape/hierarchy/gloo.hpp scape/comm/host_staged.hpp scape/hierarchy/host_staged.hpp
     scape/optim/rotated_adam.hpp)  # needs Eigen; test_rotated_adam.cpp includes it first

set(all "")
set(sources main.cpp)
foreach(header IN LISTS headers)
  string(APPEND all "#include <${header}>\n")
  if(SCAPE_TEST_ALL)
    string(REPLACE "/" "_" source "${header}.cpp")
    file(CONFIGURE OUTPUT ${source} CONTENT "#include <${header}>\n")
    list(APPEND sources ${source})
  endif()
endforeach()
file(CONFIGURE OUTPUT all.cpp CONTENT "${all}")
file(CONFIGURE OUTPUT main.cpp CONTENT "int main() {}\n")
list(TRANSFORM sources PREPEND ${CMAKE_CURRENT_BINARY_DIR}/)
add_library(all_headers OBJECT ${CMAKE_CURRENT_BINARY_DIR}/all.cpp)
add_executable(headers ${sources})
foreach(target all_headers headers)
  target_link_libraries(${target} PRIVATE scape_development)
  target_compile_options(${target} PRIVATE -Werror -O0)
endforeach()
# The headers compile once, and their object file is linked twice.
target_link_libraries(headers PRIVATE all_headers $<TARGET_OBJECTS:all_headers>)
add_test(NAME headers.link_twice COMMAND headers)

add_test(NAME headers.macros
         COMMAND ${CMAKE_COMMAND} -DINCLUDE=${PROJECT_SOURCE_DIR}/include
                 -P ${CMAKE_CURRENT_SOURCE_DIR}/check_macros.cmake)
add_test(NAME headers.no_backend
         COMMAND ${CMAKE_COMMAND} -DCXX=${CMAKE_CXX_COMPILER} -DINCLUDE=${PROJECT_SOURCE_DIR}/include
                 -P ${CMAKE_CURRENT_SOURCE_DIR}/check_no_backend.cmake)
add_test(NAME headers.old_standard
         COMMAND ${CMAKE_COMMAND} -DCXX=${CMAKE_CXX_COMPILER} -DINCLUDE=${PROJECT_SOURCE_DIR}/include
                 -P ${CMAKE_CURRENT_SOURCE_DIR}/check_old_standard.cmake)
set_tests_properties(headers.link_twice headers.macros headers.no_backend headers.old_standard
                     PROPERTIES LABELS headers TIMEOUT 120)

if(EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/check_layers.py)
  scape_register_test(headers.layers headers 120
    env python3 ${CMAKE_CURRENT_SOURCE_DIR}/check_layers.py ${PROJECT_SOURCE_DIR}/include)
  set_tests_properties(headers.layers PROPERTIES SKIP_RETURN_CODE 127)  # no python3
endif()

if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
  set(rules adamw)
  if(SCAPE_TEST_ALL)
    list(APPEND rules adams)
  endif()
  foreach(rule IN LISTS rules)
    add_test(NAME headers.vectorised_${rule}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/check_vectorised.sh ${CMAKE_CXX_COMPILER}
                     ${PROJECT_SOURCE_DIR}/include ${rule})
    set_tests_properties(headers.vectorised_${rule} PROPERTIES LABELS headers TIMEOUT 120)
  endforeach()
endif()
