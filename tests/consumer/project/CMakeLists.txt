# SPDX-License-Identifier: Apache-2.0
cmake_minimum_required(VERSION 4.4)
project(consumer LANGUAGES CXX)

option(WITH_NVCC "Also build a CUDA program, and fail if NCCL is not found" OFF)

if(SCAPE_SOURCE)  # FetchContent does add_subdirectory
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
  foreach(earlier 0.2 0.3)
    find_package(scape ${earlier} REQUIRED CONFIG)
  endforeach()
  find_package(scape ${VERSION} REQUIRED CONFIG OPTIONAL_COMPONENTS cuda nccl mpi)
endif()

add_executable(consumer main.cpp)
target_link_libraries(consumer PRIVATE scape::scape)
add_custom_target(run COMMAND consumer)

# scape::core is another name of scape::scape.
file(CONFIGURE OUTPUT core.cpp CONTENT "#include <scape/config.hpp>\nint main() {}\n")
add_executable(consumer_core ${PROJECT_BINARY_DIR}/core.cpp)
target_link_libraries(consumer_core PRIVATE scape::core)
add_dependencies(run consumer_core)

# The communicator of GPUs needs no nvcc.
if(TARGET scape::nccl)
  add_executable(consumer_nccl nccl.cpp)
  target_link_libraries(consumer_nccl PRIVATE scape::nccl)
  add_dependencies(run consumer_nccl)
endif()

# CUDA is enabled only now, so that scape has to find NCCL without the compiler's help.
if(WITH_NVCC)
  set(CMAKE_CUDA_ARCHITECTURES 80)
  enable_language(CUDA)
  add_executable(consumer_nvcc ../manual_app.cpp)
  set_source_files_properties(../manual_app.cpp PROPERTIES LANGUAGE CUDA)
  target_link_libraries(consumer_nvcc PRIVATE scape::scape scape::nccl)
  add_dependencies(run consumer_nvcc)
endif()

if(TARGET scape::mpi)
  add_executable(consumer_mpi mpi.cpp)
  target_link_libraries(consumer_mpi PRIVATE scape::mpi)
  add_dependencies(run consumer_mpi)
endif()

foreach(property INTERFACE_COMPILE_OPTIONS INTERFACE_COMPILE_DEFINITIONS)
  get_target_property(options scape::scape ${property})
  if(options)
    message(FATAL_ERROR "scape::scape imposes ${options}")
  endif()
endforeach()
