# SPDX-License-Identifier: Apache-2.0
# Built by pip: see pyproject.toml.
cmake_minimum_required(VERSION 4.4)
project(scape_pytorch LANGUAGES CXX)

# nvcc compiles the same inline functions as the C++ compiler, so both use its standard.
set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CUDA_STANDARD 20)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # It would also turn off the unity build.

include(ScapeFindCuda.cmake)
set(SCAPE_NATIVE "" CACHE STRING
    "ON: for this machine's CPU alone. OFF: for any. Empty: at most AVX2")
include(ScapeGpuNodes.cmake)
if(SCAPE_NATIVE)
  add_compile_options($<$<COMPILE_LANGUAGE:CXX>:-march=native>)
endif()

find_package(Python 3.12 REQUIRED COMPONENTS Interpreter Development.Module Development.SABIModule)
find_package(nanobind 3.1 CONFIG REQUIRED)

Python_add_library(_cpu_check MODULE USE_SABI 3.12 cpp/cpu_check.cpp)

option(CMAKE_UNITY_BUILD "Compile the templates that the sources share only once" ON)
nanobind_add_module(_core STABLE_ABI NB_STATIC cpp/module.cpp cpp/link.cpp cpp/reshard.cpp)
target_include_directories(_core PRIVATE include)
target_compile_definitions(_core PRIVATE SCAPE_CUDA=$<BOOL:${SCAPE_CUDA}>)
if(CMAKE_BUILD_TYPE STREQUAL "Debug")
  message(STATUS "Building the extension without optimization")
elseif(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  # The loop optimizations of -O3 without its inlining, which mostly copies cold code.
  target_compile_options(_core PRIVATE -O2 -fvect-cost-model=dynamic -fpeel-loops -funswitch-loops)
  target_compile_options(_core PRIVATE --param=ggc-min-heapsize=1000000)  # KiB before GCC collects
else()
  target_compile_options(_core PRIVATE -O3)
endif()
if(SCAPE_CUDA)
  # -Og applies to the host code, which mostly launches kernels. nvcc still optimizes the kernels.
  set(CMAKE_CUDA_FLAGS_RELEASE "-Xcompiler=-Og -DNDEBUG" CACHE STRING "Flags of nvcc")
  include(ScapeEnableCuda.cmake)
  # An archive is linked last, so an inline function that both have comes from _core's objects.
  add_library(scape_cuda STATIC cpp/cuda_unity.cu)
  target_include_directories(scape_cuda PRIVATE include)
  target_compile_options(scape_cuda PRIVATE --threads=0 -Xfatbin=-compress-all)
  set_target_properties(scape_cuda PROPERTIES POSITION_INDEPENDENT_CODE ON CUDA_VISIBILITY_PRESET hidden)
  string(TOUPPER "${CMAKE_CUDA_RUNTIME_LIBRARY}" runtime)
  if(runtime STREQUAL "SHARED")
    set(cudart CUDA::cudart)
    set_property(TARGET _core APPEND PROPERTY INSTALL_RPATH ${CUDAToolkit_LIBRARY_DIR})
  elseif(runtime MATCHES "^(STATIC)?$")
    set(cudart CUDA::cudart_static)  # works with a torch for any CUDA version
  else()
    message(FATAL_ERROR "CMAKE_CUDA_RUNTIME_LIBRARY must be Static or Shared, "
                        "not ${CMAKE_CUDA_RUNTIME_LIBRARY}")
  endif()
  target_link_libraries(_core PRIVATE scape_cuda ${cudart} ${CMAKE_DL_LIBS})
  target_include_directories(_core PRIVATE ${CUDAToolkit_INCLUDE_DIRS})
endif()

install(TARGETS _core _cpu_check LIBRARY DESTINATION scape)
