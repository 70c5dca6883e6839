# SPDX-License-Identifier: Apache-2.0
# The headers that need nvcc, the CUDA runtime or NCCL are in every test's program once more, so that
# a function that is not inline fails to link. Each comes first somewhere, so that it works alone.
file(GLOB_RECURSE headers RELATIVE ${PROJECT_SOURCE_DIR}/include CONFIGURE_DEPENDS
     ${PROJECT_SOURCE_DIR}/include/scape/*.cuh)
list(FILTER headers EXCLUDE REGEX "^scape/detail/")
list(PREPEND headers scape/context/cuda.hpp)
if(TARGET scape::nccl)
  list(APPEND headers scape/comm/nccl.hpp scape/hierarchy/nccl.hpp)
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

# One executable per test_*.cu, named after its folder. They need a device, or an emulator of one
# that starts ctest. add_tests.cmake divides each program's cases into tests when ctest starts.
function(scape_add_cuda_tests label library)
  set(script "include([[${CMAKE_CURRENT_FUNCTION_LIST_DIR}/add_tests.cmake]])\n")
  file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS test_*.cu)
  foreach(source IN LISTS sources)
    string(REGEX REPLACE "^test_(.*)\\.cu$" "${label}_\\1" name ${source})
    add_executable(${name} ${source})
    target_link_libraries(${name} PRIVATE device_headers scape_device_main ${library})
    if(source MATCHES "^test_compat")
      target_compile_definitions(${name} PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
    endif()
    add_dependencies(cuda_tests ${name})
    string(APPEND script "scape_add_device_tests(${name} [[$<TARGET_FILE:${name}>]] ${label})\n")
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
