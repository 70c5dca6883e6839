# SPDX-License-Identifier: Apache-2.0
if(TARGET nccl_multi_gpu)
  add_dependencies(cuda_tests nccl_multi_gpu)
  foreach(ranks IN ITEMS threads processes)
    add_test(NAME nccl_multi_gpu_${ranks}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/nccl_multi_gpu.sh
                     $<TARGET_FILE:nccl_multi_gpu> ${ranks})
    set_tests_properties(nccl_multi_gpu_${ranks} PROPERTIES
      LABELS "nccl;example" TIMEOUT 600 SKIP_RETURN_CODE 77)
  endforeach()
endif()
foreach(program IN ITEMS compose_nccl overlap_nccl regroup_nccl)
  if(TARGET ${program})
    add_dependencies(cuda_tests ${program})
    add_test(NAME ${program} COMMAND ${program})
    set_tests_properties(${program} PROPERTIES
      LABELS "nccl;example" TIMEOUT 600 SKIP_RETURN_CODE 77 ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
  endif()
endforeach()
if(TARGET regroup_nccl) # one of its ranks aborts
  set_tests_properties(regroup_nccl PROPERTIES LABELS "nccl;failure")
endif()
if(TARGET two_sites_gpu)
  add_dependencies(cuda_tests two_sites_gpu)
  add_test(NAME two_sites_gpu
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/two_sites_gpu.sh $<TARGET_FILE:two_sites_gpu>)
  set_tests_properties(two_sites_gpu PROPERTIES
    LABELS "nccl;failure" TIMEOUT 900 SKIP_RETURN_CODE 77 ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
endif()
if(TARGET c_train_nccl)
  add_dependencies(cuda_tests c_interface_nccl c_train_nccl)
  add_test(NAME c_interface_nccl COMMAND c_interface_nccl c_interface_checkpoints)
  add_test(NAME c_interface_nccl.exit
           COMMAND env SCAPE_TEST_EXIT=1 $<TARGET_FILE:c_interface_nccl> no_checkpoints)
  add_test(NAME c_train_nccl COMMAND c_train_nccl 20 2)
  set_tests_properties(c_interface_nccl c_interface_nccl.exit c_train_nccl PROPERTIES
    LABELS "nccl;example" TIMEOUT 600 SKIP_RETURN_CODE 77 ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
endif()
if(TARGET basis_rotation_nccl)
  add_dependencies(cuda_tests basis_rotation_nccl)
  add_test(NAME basis_rotation_nccl
           COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/basis_rotation_nccl.sh
                   $<TARGET_FILE:basis_rotation_nccl>)
  set_tests_properties(basis_rotation_nccl PROPERTIES
    LABELS "nccl;example" TIMEOUT 600 SKIP_RETURN_CODE 77)
endif()
include(paci.cmake)
