# SPDX-License-Identifier: Apache-2.0
if(TARGET paci_nccl)
  add_executable(paci_reference paci_reference.cpp)
  target_include_directories(paci_reference PRIVATE ${PROJECT_SOURCE_DIR}/examples)
  target_link_libraries(paci_reference PRIVATE scape_development)
  add_dependencies(cuda_tests paci_nccl paci_reference)
  foreach(part IN ITEMS 4x2 small failure)
    add_test(NAME paci_nccl_${part}
             COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/paci_nccl.sh
                     $<TARGET_FILE:paci_nccl> $<TARGET_FILE:paci_reference> ${part})
    set_tests_properties(paci_nccl_${part} PROPERTIES
      LABELS "nccl;example" TIMEOUT 600 SKIP_RETURN_CODE 77)
  endforeach()
  set_tests_properties(paci_nccl_failure PROPERTIES LABELS "nccl;failure")
endif()
