# SPDX-License-Identifier: Apache-2.0
# The headers that need nvcc, the CUDA runtime or NCCL are in every test's program once more, so that
# a function that is not inline fails to link. Each comes first somewhere, so that it works alone.
file(GLOB_RECURSE headers RELATIVE ${PROJECT_SOURCE_DIR}/include CONFIGURE_DEPENDS
     ${PROJECT_SOURCE_DIR}/include/scape/*.cuh)
list(FILTER headers EXCLUDE REGEX "^scape/detail/")
list(PREPEND headers scape/context/cuda.hpp)
if(TARGET scape::nccl)
  list(APPEND headers scape/comm/nccl.hpp scape/hierarchy/nccl.hpp scape/hierarchy/host_staged.hpp)
endif()
list(TRANSFORM headers REPLACE "(.+)" "#include <\\1>\n")
list(JOIN headers "" all)
file(CONFIGURE OUTPUT all.cu CONTENT "${all}")
add_library(device_headers OBJECT ${CMAKE_CURRENT_BINARY_DIR}/all.cu)
target_link_libraries(device_headers PRIVATE scape_development
                      $<TARGET_NAME_IF_EXISTS:scape::cuda> $<TARGET_NAME_IF_EXISTS:scape::nccl>)
target_compile_options(device_headers PRIVATE -Werror=all-warnings -Xcompiler=-Werror)

add_library(scape_device_main OBJECT ../support/device_main.cpp)
target_link_libraries(scape_device_main PUBLIC scape_development scape::cuda doctest::doctest
                      ${CMAKE_DL_LIBS})
target_compile_definitions(scape_device_main PUBLIC DOCTEST_CONFIG_SUPER_FAST_ASSERTS)
target_include_directories(scape_device_main PUBLIC ${PROJECT_SOURCE_DIR}/tests)
target_compile_options(scape_device_main PRIVATE -O0)

# scape_add_cuda_program(<program> <library> <source>)
function(scape_add_cuda_program program library source)
  add_executable(${program} ${source})
  target_link_libraries(${program} PRIVATE device_headers scape_device_main ${library})
endfunction()

# One target per test_*.cu, named after its folder. The tests need a device, or an emulator of one
# that starts ctest. add_tests.cmake divides each file's cases into tests when ctest starts.
#
# With SCAPE_MERGE_TESTS, the files test_<stem>*.cu of each stem in ARGN are one unity build,
# <label>_<stem>, so that their kernels compile once. Sets <target>_program for every file.
function(scape_add_cuda_tests label library)
  set(script "include([[${CMAKE_CURRENT_FUNCTION_LIST_DIR}/add_tests.cmake]])\n")
  file(GLOB sources CONFIGURE_DEPENDS test_*.cu)
  list(JOIN ARGN "|" stems)
  set(merged "")
  foreach(source IN LISTS sources)
    string(REGEX REPLACE "^.*/test_(.*)\\.cu$" "${label}_\\1" name ${source})
    if(SCAPE_MERGE_TESTS AND ARGN AND name MATCHES "^${label}_(${stems})")
      set(program ${CMAKE_MATCH_0})
      set(filter --test-suite=${name})
      list(APPEND merged ${program})
      string(APPEND ${program}_text "TEST_SUITE_BEGIN(\"${name}\");\n#include \"${source}\"\n")
      add_custom_target(${name})
      add_dependencies(${name} ${program})
    else()
      set(program ${name})
      set(filter "")
      scape_add_cuda_program(${name} ${library} ${source})
    endif()
    set(${name}_program ${program} PARENT_SCOPE)
    add_dependencies(cuda_tests ${name})
    string(APPEND script
           "scape_add_device_tests(${name} [[$<TARGET_FILE:${program}>]] ${label} ${filter})\n")
  endforeach()
  list(REMOVE_DUPLICATES merged)
  foreach(program IN LISTS merged)
    file(CONFIGURE OUTPUT ${program}.cu CONTENT "#include <doctest/doctest.h>\n${${program}_text}")
    scape_add_cuda_program(${program} ${library} ${CMAKE_CURRENT_BINARY_DIR}/${program}.cu)
    # GCC warns of types from anonymous namespaces in any file but the main one.
    target_compile_options(${program} PRIVATE
      $<$<AND:$<COMPILE_LANGUAGE:CUDA>,$<CXX_COMPILER_ID:GNU>>:-Xcompiler=-Wno-subobject-linkage>)
  endforeach()
  set(stem ${CMAKE_CURRENT_BINARY_DIR}/device_tests)
  file(GENERATE OUTPUT ${stem}_$<CONFIG>.cmake CONTENT "${script}")
  set(config "${CMAKE_BUILD_TYPE}")
  if(CMAKE_CONFIGURATION_TYPES)
    set(config "\${CTEST_CONFIGURATION_TYPE}")
  endif()
  set_property(DIRECTORY APPEND PROPERTY TEST_INCLUDE_FILES ${stem}_${config}.cmake)
endfunction()

scape_add_cuda_tests(cuda scape::cuda)
