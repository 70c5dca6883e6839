# SPDX-License-Identifier: Apache-2.0
if(SCAPE_BUILD_TESTS AND NOT SCAPE_TEST_ALL)
  set(on_request EXCLUDE_FROM_ALL)
endif()
foreach(backend mpi nccl)
  if(TARGET scape::c_${backend} AND CMAKE_C_COMPILER_LOADED)
    add_executable(c_train_${backend} ${on_request} train_${backend}.c)
    target_link_libraries(c_train_${backend} PRIVATE scape::c_${backend})

    # This adds the repository's warnings and sanitizers. Your project does not need it.
    target_link_libraries(scape_c_${backend} PRIVATE scape_development)
  endif()
endforeach()
if(SCAPE_GLOO AND CMAKE_C_COMPILER_LOADED)
  add_executable(c_train_gloo ${on_request} train_gloo.c)
  target_link_libraries(c_train_gloo PRIVATE scape::c_host)
endif()
