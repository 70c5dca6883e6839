# SPDX-License-Identifier: Apache-2.0
enable_language(CUDA)
# nvcc's host compiler may be older than the C++ compiler, and CMake would link with its libstdc++.
set(CMAKE_CUDA_IMPLICIT_LINK_DIRECTORIES ${CMAKE_CUDA_HOST_IMPLICIT_LINK_DIRECTORIES})
set(CMAKE_CUDA_IMPLICIT_LINK_LIBRARIES "")
