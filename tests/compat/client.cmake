# SPDX-License-Identifier: Apache-2.0
include_guard(GLOBAL)

# Programs that name deprecated things on purpose, and index vectors as the manuals did.
add_library(scape_client_flags INTERFACE)
target_link_libraries(scape_client_flags INTERFACE scape_development scape_test_flags)
target_compile_definitions(scape_client_flags INTERFACE SCAPE_NO_DEPRECATION_WARNINGS)
target_compile_options(scape_client_flags INTERFACE
                       $<$<COMPILE_LANGUAGE:CXX>:-Wno-sign-conversion>)

# Each client.cpp is a program of its own. They are compiled as one translation unit, so that the
# templates which they share are instantiated once. The argument names the one that runs.
set(source "")
set(dispatch "")
foreach(release c2d1980 ea9d5b1 90aeb4c)
  string(APPEND source
         "#define main main_${release}\n#include \"${release}/client.cpp\"\n#undef main\n")
  string(APPEND dispatch "  if (release == \"${release}\") return main_${release}(argc, argv);\n")
endforeach()
file(CONFIGURE OUTPUT clients.cpp CONTENT "${source}
int main(int argc, char** argv) {
  std::string_view const release = argc == 2 ? argv[1] : \"\";
${dispatch}  return 2;
}
")
add_executable(released_clients ${CMAKE_CURRENT_BINARY_DIR}/clients.cpp)
target_include_directories(released_clients PRIVATE ${CMAKE_CURRENT_LIST_DIR})
target_link_libraries(released_clients PRIVATE scape_client_flags)
set_source_files_properties(${CMAKE_CURRENT_BINARY_DIR}/clients.cpp PROPERTIES COMPILE_OPTIONS -O0)
if(merge_programs)
  scape_merge_code(tests_compat merged_clients "${source}")
  target_include_directories(tests_compat PRIVATE ${CMAKE_CURRENT_LIST_DIR})
  target_link_libraries(tests_compat PRIVATE scape_client_flags)
endif()

# Runs a release's client.cpp. With SCAPE_TEST_ALL, also compiles its mpi.cpp and nccl.cpp.
function(scape_add_client release)
  if(merge_programs)
    scape_add_merged_test(tests_compat client_${release} main_${release})
  endif()
  if(merge_programs AND NOT SCAPE_TEST_ALL)
    set_target_properties(released_clients PROPERTIES EXCLUDE_FROM_ALL ON)
  else()
    scape_register_test(client_${release} unit 120 released_clients ${release})
  endif()
  foreach(backend mpi nccl)
    if(SCAPE_TEST_ALL AND TARGET scape::${backend} AND
       EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/${backend}.cpp)
      add_library(client_${release}_${backend} OBJECT ${backend}.cpp)
      target_link_libraries(client_${release}_${backend} PRIVATE
                            scape_client_flags scape::${backend})
      string(REPLACE nccl cuda group ${backend}_tests)
      if(TARGET ${group})
        add_dependencies(${group} client_${release}_${backend})
      endif()
    endif()
  endforeach()
endfunction()
