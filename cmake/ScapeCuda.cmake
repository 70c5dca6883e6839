# SPDX-License-Identifier: Apache-2.0
# scape::cuda and scape::nccl: the headers that need the CUDA Toolkit, and those that need NCCL too.
# Part of this project's build and of its package; a backend that is not installed has no target.
list(APPEND CMAKE_MODULE_PATH ${CMAKE_CURRENT_LIST_DIR})
find_package(CUDAToolkit 12.4 QUIET)
find_package(NCCL 2.19 QUIET)
list(POP_BACK CMAKE_MODULE_PATH)

if(CUDAToolkit_FOUND AND NOT TARGET scape::cuda)
  add_library(scape::cuda INTERFACE IMPORTED GLOBAL)
  # Programs with CUDA code of their own link the runtime that CMAKE_CUDA_RUNTIME_LIBRARY names.
  target_link_libraries(scape::cuda INTERFACE
    scape::scape CUDA::toolkit $<$<LINK_LANGUAGE:CXX>:CUDA::cudart>
    ${CMAKE_DL_LIBS})  # NVTX calls dlopen
  target_compile_features(scape::cuda INTERFACE cuda_std_20)
endif()
if(TARGET scape::cuda AND NCCL_FOUND AND NOT TARGET scape::nccl)
  add_library(scape::nccl INTERFACE IMPORTED GLOBAL)
  target_link_libraries(scape::nccl INTERFACE scape::cuda NCCL::NCCL)
endif()
