# SPDX-License-Identifier: Apache-2.0
# The manual's build commands and the API reference.
function(scape_add_manual_test part labels)
  add_test(NAME manual.${part}
           COMMAND sh ${PROJECT_SOURCE_DIR}/tests/consumer/manual.sh ${PROJECT_SOURCE_DIR}
                   ${CMAKE_CURRENT_BINARY_DIR}/${part} ${part})
  set_tests_properties(manual.${part} PROPERTIES LABELS "${labels}" TIMEOUT 600 SKIP_RETURN_CODE 77)
  cmake_path(GET CMAKE_COMMAND PARENT_PATH cmake_folder)
  set_property(TEST manual.${part} PROPERTY ENVIRONMENT_MODIFICATION
               PATH=path_list_prepend:${cmake_folder} ${ARGN})
endfunction()

if(SCAPE_TEST_PACKAGE)
  scape_add_manual_test(host consumer)
  scape_add_manual_test(api_docs consumer)
endif()
if(SCAPE_TEST_PACKAGE AND SCAPE_TEST_ALL AND TARGET scape::gloo)
  scape_add_manual_test(guide consumer)
endif()
if(SCAPE_TEST_PACKAGE AND SCAPE_TEST_ALL AND CMAKE_CXX_COMPILER_ID STREQUAL GNU)
endif()
if(SCAPE_CUDA AND TARGET scape::nccl)
  cmake_path(GET CMAKE_CUDA_COMPILER PARENT_PATH nvcc_folder)
  cmake_path(GET NCCL_LIBRARY PARENT_PATH nccl_folder)
  scape_add_manual_test(nccl "nccl;example"
    PATH=path_list_prepend:${nvcc_folder}
    NCCL_ROOT=set:${nccl_folder}/..
    CPATH=path_list_append:${NCCL_INCLUDE_DIR}
    LIBRARY_PATH=path_list_append:${nccl_folder}
    LD_LIBRARY_PATH=path_list_append:${nccl_folder}
    LD_LIBRARY_PATH=path_list_append:${CUDAToolkit_LIBRARY_DIR})
endif()
