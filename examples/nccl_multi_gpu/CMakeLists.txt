# SPDX-License-Identifier: Apache-2.0
add_executable(nccl_multi_gpu nccl_multi_gpu.cu)
target_link_libraries(nccl_multi_gpu PRIVATE scape_report scape::scape scape::nccl)
