# SPDX-License-Identifier: Apache-2.0
# scape::c_staged, c_nccl, c_host and c_mpi: static libraries that compile the C interface's one
# source file in the user's build. A library is built only if a target links it.

# `headers` is scape's target for the backend. Further arguments are the libraries that scape.h needs.
function(_scape_add_c_library backend language extension headers)
  set(library scape_c_${backend})
  set(source ${CMAKE_CURRENT_BINARY_DIR}/${library}.${extension})
  file(CONFIGURE OUTPUT ${source} CONTENT "#include <scape/scape.cpp>\n")
  add_library(${library} STATIC EXCLUDE_FROM_ALL ${source})
  add_library(scape::c_${backend} ALIAS ${library})

  string(TOUPPER ${library} macro)
  target_compile_definitions(${library} PUBLIC ${macro})
  # The trainer gets scape's include folder, but not its C++20 requirement.
  target_link_libraries(${library} PUBLIC ${ARGN} PRIVATE ${headers})
  target_include_directories(${library} INTERFACE
    $<TARGET_PROPERTY:scape::scape,INTERFACE_INCLUDE_DIRECTORIES>)

  # The trainer's project may choose an older standard, no exceptions or no optimization.
  set_target_properties(${library} PROPERTIES
    ${language}_STANDARD 20 CXX_SCAN_FOR_MODULES OFF POSITION_INDEPENDENT_CODE ON)
  target_compile_options(${library} PRIVATE
    $<IF:$<COMPILE_LANG_AND_ID:CUDA,NVIDIA>,-Xcompiler=-fexceptions,-fexceptions>)
  if(NOT CMAKE_${language}_FLAGS MATCHES "(^| )-O")
    target_compile_options(${library} PRIVATE $<$<CONFIG:>:-O2>)
  endif()
  # A project that enables only C links with the C compiler, which leaves out the C++ runtime.
  foreach(runtime IN LISTS CMAKE_CXX_IMPLICIT_LINK_LIBRARIES)
    target_link_libraries(${library} INTERFACE $<$<LINK_LANGUAGE:C>:${runtime}>)
  endforeach()
endfunction()

function(_scape_add_c_transports library)
  if(TARGET scape::gloo)
    target_compile_definitions(${library} PUBLIC SCAPE_C_WITH_GLOO)
    target_link_libraries(${library} PRIVATE scape::gloo)
  endif()
  if(TARGET scape::mpi)
    target_compile_definitions(${library} PUBLIC SCAPE_C_WITH_MPI)
    target_link_libraries(${library} PUBLIC MPI::MPI_CXX)
  endif()
endfunction()

if(TARGET scape::mpi AND NOT TARGET scape::c_mpi)
  _scape_add_c_library(mpi CXX cpp scape::mpi MPI::MPI_CXX)
endif()
if(TARGET scape::nccl AND CMAKE_CUDA_COMPILER_LOADED AND NOT TARGET scape::c_nccl)
  _scape_add_c_library(nccl CUDA cu scape::nccl CUDA::toolkit NCCL::NCCL)
endif()
if(TARGET scape::nccl AND CMAKE_CUDA_COMPILER_LOADED AND NOT TARGET scape::c_staged)
  _scape_add_c_library(staged CUDA cu scape::nccl CUDA::toolkit)
  _scape_add_c_transports(scape_c_staged)
endif()
if(UNIX AND NOT TARGET scape::c_host)
  _scape_add_c_library(host CXX cpp scape::scape)
  _scape_add_c_transports(scape_c_host)
endif()
