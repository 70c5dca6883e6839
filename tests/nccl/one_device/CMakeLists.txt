# SPDX-License-Identifier: Apache-2.0
# With these libraries, the unchanged tests of several ranks share one device. bench.gpu loads them.
add_library(shared_device MODULE shared_device.cpp)
add_library(thread_nccl MODULE shared_device.cpp thread_nccl.cpp)
set_target_properties(thread_nccl PROPERTIES OUTPUT_NAME nccl SUFFIX .so.2)
target_compile_definitions(thread_nccl PRIVATE SCAPE_TEST_THREAD_RANKS)
target_include_directories(thread_nccl SYSTEM PRIVATE ${NCCL_INCLUDE_DIR})
foreach(library IN ITEMS shared_device thread_nccl)
  target_link_libraries(${library} PRIVATE scape_development CUDA::cudart ${CMAKE_DL_LIBS})
endforeach()
add_custom_target(one_device)
add_dependencies(one_device shared_device thread_nccl)
add_dependencies(cuda_tests one_device)
