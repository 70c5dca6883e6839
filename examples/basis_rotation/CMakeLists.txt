# SPDX-License-Identifier: Apache-2.0
add_library(matrix_steps STATIC methods.cpp)
target_link_libraries(matrix_steps PUBLIC scape_report PRIVATE scape_eigen scape::scape)

add_executable(basis_rotation_tutorial tutorial.cpp)
target_link_libraries(basis_rotation_tutorial PRIVATE matrix_steps scape::scape)

if(SCAPE_CUDA AND TARGET scape::nccl)
  add_executable(basis_rotation_nccl basis_rotation_nccl.cu)
  target_link_libraries(basis_rotation_nccl PRIVATE matrix_steps scape::scape scape::nccl)
endif()
