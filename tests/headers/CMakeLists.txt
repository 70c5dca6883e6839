# SPDX-License-Identifier: Apache-2.0
# Every public header compiles alone and without warnings. Each is part of two translation units of
# one program (its own and all.cpp), so a function that is not inline fails to link.
file(GLOB_RECURSE headers RELATIVE ${PROJECT_SOURCE_DIR}/include CONFIGURE_DEPENDS
     ${PROJECT_SOURCE_DIR}/include/scape/*.hpp)
list(FILTER headers EXCLUDE REGEX "^scape/detail/")
list(REMOVE_ITEM headers scape/context/cuda.hpp scape/comm/nccl.hpp scape/comm/mpi.hpp
     scape/hierarchy/nccl.hpp scape/hierarchy/mpi.hpp
     scape/optim/rotated_adam.hpp)  # needs Eigen; test_rotated_adam.cpp includes it first

set(sources)
set(all "")
foreach(header IN LISTS headers)
  string(APPEND all "#include <${header}>\n")
  string(REPLACE "/" "_" source "${header}.cpp")
  set(source ${CMAKE_CURRENT_BINARY_DIR}/${source})
  file(CONFIGURE OUTPUT ${source} CONTENT "#include <${header}>\n")
  list(APPEND sources ${source})
endforeach()
file(CONFIGURE OUTPUT ${CMAKE_CURRENT_BINARY_DIR}/all.cpp CONTENT "${all}int main() {}\n")
list(APPEND sources ${CMAKE_CURRENT_BINARY_DIR}/all.cpp)

add_executable(headers ${sources})
target_link_libraries(headers PRIVATE scape_development)
target_compile_options(headers PRIVATE -Werror -O0)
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

if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
  foreach(rule IN ITEMS adams adamw observing_adamw)
    add_test(NAME headers.vectorised_${rule}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/check_vectorised.sh ${CMAKE_CXX_COMPILER}
                     ${PROJECT_SOURCE_DIR}/include ${rule})
    set_tests_properties(headers.vectorised_${rule} PROPERTIES LABELS headers TIMEOUT 120)
  endforeach()
endif()
