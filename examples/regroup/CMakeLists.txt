# SPDX-License-Identifier: Apache-2.0
add_executable(regroup_nccl regroup_nccl.cu)
target_link_libraries(regroup_nccl PRIVATE scape_development scape::nccl ${CMAKE_DL_LIBS})
