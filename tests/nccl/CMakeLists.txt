# SPDX-License-Identifier: Apache-2.0
add_compile_definitions(SCAPE_TEST_NCCL)
include_directories(${CMAKE_CURRENT_BINARY_DIR}/..)  # the documentation's code blocks
scape_add_cuda_tests(nccl scape::nccl sparse compat)
target_sources(${nccl_sparse_optimizer_program} PRIVATE ../support/runtime_calls.cpp)
target_link_libraries(${nccl_sparse_optimizer_program} PRIVATE ${CMAKE_DL_LIBS})

add_subdirectory(examples)
