# SPDX-License-Identifier: Apache-2.0
add_executable(paci_tutorial tutorial.cpp)
target_include_directories(paci_tutorial PRIVATE ${PROJECT_SOURCE_DIR}/examples)
target_link_libraries(paci_tutorial PRIVATE scape_development)

if(SCAPE_CUDA AND TARGET scape_report AND TARGET scape::nccl)
  add_executable(paci_nccl paci_nccl.cu)
  target_link_libraries(paci_nccl PRIVATE scape_report scape::scape scape::nccl)
endif()
