# SPDX-License-Identifier: Apache-2.0
add_executable(overlap_nccl overlap_nccl.cu)
target_link_libraries(overlap_nccl PRIVATE scape_development scape::nccl)
