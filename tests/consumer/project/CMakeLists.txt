# SPDX-License-Identifier: Apache-2.0
cmake_minimum_required(VERSION 3.25)
project(consumer LANGUAGES CXX)

if(WAY STREQUAL "fetch_content")  # which does add_subdirectory
  include(FetchContent)
  FetchContent_Declare(scape SOURCE_DIR ${SCAPE_SOURCE})
  FetchContent_MakeAvailable(scape)
else()
  foreach(other 0.999 1.0)
    find_package(scape ${other} QUIET CONFIG)
    if(scape_FOUND)
      message(FATAL_ERROR "scape ${VERSION} claims to be compatible with ${other}")
    endif()
  endforeach()
  find_package(scape 0.2 REQUIRED CONFIG)  # what projects written for earlier releases ask for
  find_package(scape ${VERSION} REQUIRED CONFIG OPTIONAL_COMPONENTS cuda nccl mpi)
endif()

add_executable(consumer main.cpp)
target_link_libraries(consumer PRIVATE scape::scape)
add_custom_target(run COMMAND consumer)

# The communicator of GPUs needs no nvcc.
if(TARGET scape::nccl)
  add_executable(consumer_nccl nccl.cpp)
  target_link_libraries(consumer_nccl PRIVATE scape::nccl)
  add_dependencies(run consumer_nccl)
endif()

if(TARGET scape::mpi)
  add_executable(consumer_mpi mpi.cpp)
  target_link_libraries(consumer_mpi PRIVATE scape::mpi)
  add_dependencies(run consumer_mpi)
endif()

get_target_property(options scape::scape INTERFACE_COMPILE_OPTIONS)
if(options)
  message(FATAL_ERROR "scape::scape imposes ${options}")
endif()
