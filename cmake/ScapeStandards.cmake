# SPDX-License-Identifier: Apache-2.0
# The language standards of our own tests, benchmarks and examples. The library's headers and all
# CUDA files are C++20, the newest standard that every supported nvcc has. The C interface and its
# examples also compile as C99.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16)
  message(FATAL_ERROR "scape's tests, benchmarks and examples need GCC 16, and "
    "${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_VERSION}. Name another compiler in CXX, and "
    "configure an empty build folder.")
endif()
set(CMAKE_C_STANDARD 23)
set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CUDA_STANDARD 20)
