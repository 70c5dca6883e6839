# SPDX-License-Identifier: Apache-2.0
# The C interface on four ranks. ../mpi and ../nccl/examples register the first two programs as tests.
if(NOT SCAPE_TEST_ALL)
  set(on_request EXCLUDE_FROM_ALL)
endif()
function(scape_add_c_test_program backend)
  set(program c_interface_${backend})
  add_executable(${program} ${on_request} trainer.c sites.c reference.cpp ${ARGN})
  target_link_libraries(${program} PRIVATE
    scape::c_${backend} scape_development scape_test_flags)
  target_compile_options(${program} PRIVATE -O0
    "$<$<COMPILE_LANGUAGE:C>:${SCAPE_WARNINGS};-pedantic-errors>")
  set_target_properties(${program} PROPERTIES C_STANDARD 99 C_EXTENSIONS OFF)
endfunction()

foreach(backend mpi nccl)
  if(TARGET c_train_${backend})
    scape_add_c_test_program(${backend} errors.c from_adamw.c warnings.c main.cpp structs.cpp
                             stored_run.cpp)
  endif()
endforeach()

if(NOT TARGET c_train_gloo)
  return()
endif()
foreach(backend host staged)
  if(TARGET scape::c_${backend})
    scape_add_c_test_program(${backend} transports.cpp)
    target_link_libraries(scape_c_${backend} PRIVATE scape_development)
  endif()
endforeach()
if(TARGET c_interface_staged AND TARGET cuda_tests)
  add_dependencies(cuda_tests c_interface_staged)
  add_test(NAME c_interface_staged COMMAND c_interface_staged gloo staged_checkpoints)
  set_tests_properties(c_interface_staged PROPERTIES
    LABELS "nccl;failure" TIMEOUT 900 SKIP_RETURN_CODE 77 ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
endif()
if(SCAPE_TEST_ALL)
  foreach(transport gloo own)
    scape_register_test(c_interface_host.${transport} gloo 300
                        c_interface_host ${transport} ${transport}_checkpoints)
  endforeach()
  scape_register_test(c_interface_host.example gloo 300
                      sh ${PROJECT_SOURCE_DIR}/tests/gloo/c_trainer.sh $<TARGET_FILE:c_train_gloo>)
  if(SCAPE_MPI)
    include(../mpi/launcher.cmake)
    scape_add_mpi_test(c_interface_host.mpi 4 $<TARGET_FILE:c_interface_host> mpi mpi_checkpoints)
  endif()
endif()
