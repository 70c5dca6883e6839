# SPDX-License-Identifier: Apache-2.0
include(../client.cmake)
scape_add_client(c2d1980)

if(SCAPE_TEST_ALL)
  # This release's quickstart, byte for byte. With it, the loss starts at 0.5 and ends at 0.0117.
  add_executable(quickstart_c2d1980 quickstart.cpp)
  target_link_libraries(quickstart_c2d1980 PRIVATE scape_client_flags)
  scape_register_test(quickstart_c2d1980 unit 600
    sh -c "out=$(\"$0\") && echo \"$out\" && echo \"$out\" | grep -q 'step  500  loss 0[.]01'"
    $<TARGET_FILE:quickstart_c2d1980>)
endif()

if(SCAPE_TEST_ALL AND TARGET cuda_tests AND TARGET scape::nccl)
  add_executable(client_c2d1980_nccl nccl.cu)
  target_link_libraries(client_c2d1980_nccl PRIVATE scape_client_flags scape::nccl)
  add_dependencies(cuda_tests client_c2d1980_nccl)
  scape_register_test(client_c2d1980_nccl nccl 900 client_c2d1980_nccl)
endif()
