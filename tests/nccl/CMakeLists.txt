# SPDX-License-Identifier: Apache-2.0
add_compile_definitions(SCAPE_TEST_NCCL)
include_directories(${CMAKE_CURRENT_BINARY_DIR}/..)  # the documentation's code blocks
scape_add_cuda_tests(nccl scape::nccl sparse)
target_sources(${nccl_sparse_optimizer_program} PRIVATE ../support/runtime_calls.cpp)
target_link_libraries(${nccl_sparse_optimizer_program} PRIVATE ${CMAKE_DL_LIBS})

# Where MPI is installed, one case sends device buffers through it. No other case initializes MPI.
include(${PROJECT_SOURCE_DIR}/cmake/ScapeMpi.cmake)
if(TARGET scape::mpi)
  target_link_libraries(${nccl_sparse_staged_program} PRIVATE scape::mpi)
  target_compile_definitions(${nccl_sparse_staged_program} PRIVATE SCAPE_TEST_WITH_MPI)
  include(../mpi/launcher.cmake)
  scape_add_mpi_test(nccl_sparse_staged.mpi 2 $<TARGET_FILE:${nccl_sparse_staged_program}> --no-skip
                     "--test-case=steps through MPI*")
  set_tests_properties(nccl_sparse_staged.mpi PROPERTIES LABELS nccl)
  set_property(TEST nccl_sparse_staged.mpi APPEND PROPERTY ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
else()
  message(STATUS "scape: without MPI, the test of host staging over MPI is skipped")
endif()

if(SCAPE_GLOO)
  target_sources(nccl_sites PRIVATE event_hook.cpp)
  target_link_libraries(nccl_sites PRIVATE scape::gloo ${CMAKE_DL_LIBS})
  target_compile_definitions(nccl_sites PRIVATE SCAPE_TEST_WITH_GLOO)
  if(TARGET scape::mpi)
    target_link_libraries(nccl_sites PRIVATE scape::mpi)
    target_compile_definitions(nccl_sites PRIVATE SCAPE_TEST_WITH_MPI)
    scape_add_mpi_test(nccl_sites.mpi 4 $<TARGET_FILE:nccl_sites> --no-skip
                       "--test-case=two sites over MPI*")
    set_tests_properties(nccl_sites.mpi PROPERTIES LABELS nccl SKIP_RETURN_CODE 77)
    set_property(TEST nccl_sites.mpi APPEND PROPERTY ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
  endif()
endif()

add_subdirectory(examples)
add_subdirectory(one_device)
