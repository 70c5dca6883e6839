# SPDX-License-Identifier: Apache-2.0
add_executable(compose compose.cpp)
target_link_libraries(compose PRIVATE scape_development)

if(SCAPE_CUDA AND TARGET scape::nccl)
  add_executable(compose_nccl compose_nccl.cu)
  target_link_libraries(compose_nccl PRIVATE scape_development scape::nccl)
endif()
