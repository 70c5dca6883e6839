# SPDX-License-Identifier: Apache-2.0
# host.cmake builds the test for the host.
if(TARGET scape_device_main AND TARGET scape::nccl)
  add_executable(nccl_restored test_restored_nccl.cu)
  target_link_libraries(nccl_restored PRIVATE scape_device_main scape::nccl)
  add_dependencies(cuda_tests nccl_restored)
  scape_register_test(nccl_restored "nccl;failure" 120 nccl_restored)
endif()
