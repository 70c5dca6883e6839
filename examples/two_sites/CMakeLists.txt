# SPDX-License-Identifier: Apache-2.0
add_executable(two_sites train.cpp)
target_link_libraries(two_sites PRIVATE scape_development scape::gloo)
if(SCAPE_CUDA AND TARGET scape::nccl)
  add_executable(two_sites_gpu train_gpu.cu)
  target_link_libraries(two_sites_gpu PRIVATE scape_development scape::gloo scape::nccl)
endif()
