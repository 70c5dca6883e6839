# SPDX-License-Identifier: Apache-2.0
# The C interface on four ranks. ../mpi and ../nccl/examples register these programs as tests.
if(NOT SCAPE_TEST_ALL)
  set(on_request EXCLUDE_FROM_ALL)
endif()
foreach(backend mpi nccl)
  if(TARGET c_train_${backend})
    set(program c_interface_${backend})
    add_executable(${program} ${on_request}
      errors.c from_adamw.c trainer.c warnings.c main.cpp reference.cpp structs.cpp)
    target_link_libraries(${program} PRIVATE
      scape::c_${backend} scape_development scape::core scape_test_flags)
    target_compile_options(${program} PRIVATE -O0
      "$<$<COMPILE_LANGUAGE:C>:${SCAPE_WARNINGS};-pedantic-errors>")
    set_target_properties(${program} PROPERTIES C_STANDARD 99 C_EXTENSIONS OFF)
  endif()
endforeach()
