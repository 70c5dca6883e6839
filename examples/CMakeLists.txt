# SPDX-License-Identifier: Apache-2.0
add_executable(quickstart quickstart/quickstart.cpp)
target_link_libraries(quickstart PRIVATE scape_development scape::core)

add_subdirectory(c_interface)
add_subdirectory(compose)
add_subdirectory(cpp17_trainer)
add_subdirectory(support)
add_subdirectory(paci)
if(SCAPE_CUDA AND TARGET scape::nccl)
  add_subdirectory(overlap)
  add_subdirectory(regroup)
endif()
if(SCAPE_GLOO)
  add_subdirectory(two_sites)
endif()
if(SCAPE_CUDA AND TARGET scape_report AND TARGET scape::nccl)
  add_subdirectory(nccl_multi_gpu)
endif()
scape_dependency(Eigen3 Eigen3::Eigen libeigen3-dev "the examples with a GPT are")
if(NOT (Eigen3_FOUND AND TARGET scape_report))
  return()
endif()

# What the GPT learns from without --corpus: the compiler's standard-library headers.
find_path(SCAPE_EXAMPLES_CORPUS NAMES vector
  PATHS ${CMAKE_CXX_IMPLICIT_INCLUDE_DIRECTORIES} NO_DEFAULT_PATH
  DOC "Default corpus of the examples")

add_library(scape_eigen INTERFACE)
target_link_libraries(scape_eigen INTERFACE scape_report Eigen3::Eigen)
# The ranks are what runs in parallel; matrix products keep their packed panels on the stack.
target_compile_definitions(scape_eigen INTERFACE
  EIGEN_DONT_PARALLELIZE EIGEN_STACK_ALLOCATION_LIMIT=1048576)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 13)
  # False alarms from the compiler's AVX-512 intrinsics, which reach us through Eigen.
  target_compile_options(scape_eigen INTERFACE -Wno-uninitialized -Wno-maybe-uninitialized)
endif()
# Compiled a third faster than with -O3, and as fast.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-O3")
  target_compile_options(scape_eigen INTERFACE "$<$<CONFIG:Release>:-O2;-fvect-cost-model=dynamic>")
endif()

add_library(scape_gpt STATIC support/corpus.cpp support/gpt.cpp)
target_link_libraries(scape_gpt PUBLIC scape_eigen PRIVATE scape::core)
target_compile_definitions(scape_gpt PUBLIC SCAPE_EXAMPLES_CORPUS="${SCAPE_EXAMPLES_CORPUS}")
if(SCAPE_MPI)
  target_link_libraries(scape_gpt PUBLIC scape::mpi)
  target_compile_definitions(scape_gpt PUBLIC SCAPE_EXAMPLES_MPI)
endif()

function(add_example name)
  list(TRANSFORM ARGN PREPEND ${name}/)
  add_executable(${name} ${ARGN})
  target_link_libraries(${name} PRIVATE scape_gpt scape::core)
  set_target_properties(${name} PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}/${name})
endfunction()
# The flags of release 0.2a are in a compat.cpp per program, built for a short compile time. Only
# train_gpt_compat needs deprecated parts of scape. Link these libraries last: the linker keeps the
# first copy of an inline function, which should be the optimized one.
if(CMAKE_CXX_FLAGS_RELEASE MATCHES "-O[23]")
  set(compat_level -O1)
else()
  set(compat_level -O0)
endif()
function(add_compat_library name source)
  add_library(${name}_compat STATIC ${source})
  target_link_libraries(${name}_compat PRIVATE scape_gpt ${ARGN})
  set_source_files_properties(${source} PROPERTIES
    COMPILE_OPTIONS $<$<CONFIG:Release>:${compat_level}>)
  target_link_libraries(${name} PRIVATE ${name}_compat)
endfunction()

add_example(train_gpt report.cpp train_gpt.cpp)
set_source_files_properties(train_gpt/report.cpp PROPERTIES COMPILE_OPTIONS -O0)
add_compat_library(train_gpt train_gpt/compat.cpp)
target_compile_definitions(train_gpt_compat PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
if(SCAPE_CUDA AND TARGET scape::nccl)
  add_library(train_gpt_cuda STATIC train_gpt/compat_cuda.cu)  # without Eigen's flags
  target_link_libraries(train_gpt_cuda PRIVATE scape_report scape::nccl)
  target_compile_definitions(train_gpt_cuda PRIVATE SCAPE_NO_DEPRECATION_WARNINGS)
  target_link_libraries(train_gpt_compat PRIVATE train_gpt_cuda)
  target_compile_definitions(train_gpt_compat PRIVATE SCAPE_EXAMPLES_CUDA)
endif()

# The README's demo: train_gpt with only the optimizer that its suite `quick` needs.
add_executable(train_gpt_quick EXCLUDE_FROM_ALL train_gpt/train_gpt.cpp)
file(CONFIGURE OUTPUT quick_support.cpp CONTENT
     "#include \"train_gpt/compat.cpp\"\n#include \"train_gpt/report.cpp\"\n")
target_sources(train_gpt_quick PRIVATE ${CMAKE_CURRENT_BINARY_DIR}/quick_support.cpp)
set_source_files_properties(${CMAKE_CURRENT_BINARY_DIR}/quick_support.cpp PROPERTIES COMPILE_OPTIONS -O0)
target_link_libraries(train_gpt_quick PRIVATE scape_gpt)
target_compile_definitions(train_gpt_quick PRIVATE SCAPE_EXAMPLES_QUICK SCAPE_NO_DEPRECATION_WARNINGS)
set_source_files_properties(train_gpt/train_gpt.cpp PROPERTIES COMPILE_DEFINITIONS SCAPE_NO_DEPRECATED)

add_subdirectory(basis_rotation)

# The studies come with the examples, as in the releases; a short test run builds them on request.
if(SCAPE_BUILD_TESTS AND NOT SCAPE_TEST_ALL)
  set(on_request EXCLUDE_FROM_ALL)
endif()
add_subdirectory(../bench/studies studies ${on_request})
