# SPDX-License-Identifier: Apache-2.0
add_executable(quickstart quickstart/quickstart.cpp)
target_link_libraries(quickstart PRIVATE scape_development)

add_subdirectory(c_interface)
add_subdirectory(compose)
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
# nvcc's host compiler may be GCC 12, whose AVX-512 intrinsics raise false alarms through Eigen.
target_compile_options(scape_eigen INTERFACE
  $<$<COMPILE_LANGUAGE:CUDA>:-Xcompiler=-Wno-uninitialized,-Wno-maybe-uninitialized>)
# Compiled a third faster than with -O3, and as fast.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_FLAGS_RELEASE MATCHES "-O3")
  target_compile_options(scape_eigen INTERFACE "$<$<CONFIG:Release>:-O2;-fvect-cost-model=dynamic>")
endif()
target_compile_options(scape_eigen INTERFACE
  $<$<COMPILE_LANG_AND_ID:CXX,GNU>:--param=ggc-min-heapsize=1000000>)  # KiB before GCC collects

add_library(scape_gpt STATIC support/corpus.cpp support/gpt.cpp)
target_link_libraries(scape_gpt PUBLIC scape_eigen PRIVATE scape::scape)
set_target_properties(scape_gpt PROPERTIES UNITY_BUILD ON)
target_compile_definitions(scape_gpt PUBLIC SCAPE_EXAMPLES_CORPUS="${SCAPE_EXAMPLES_CORPUS}")
if(SCAPE_MPI)
  target_link_libraries(scape_gpt PUBLIC scape::mpi)
  target_compile_definitions(scape_gpt PUBLIC SCAPE_EXAMPLES_MPI)
endif()

# These files are not optimized, so link them last: the linker keeps the first copy of an inline
# function, which should be the optimized one.
add_library(train_gpt_support STATIC
  train_gpt/checkpoints.cpp train_gpt/migrations.cpp train_gpt/report.cpp train_gpt/settings.cpp)
target_link_libraries(train_gpt_support PRIVATE scape_report)
target_compile_definitions(train_gpt_support PRIVATE
  SCAPE_EXAMPLES_CORPUS="${SCAPE_EXAMPLES_CORPUS}")
target_compile_options(train_gpt_support PRIVATE -O0)
set_target_properties(train_gpt_support PROPERTIES UNITY_BUILD ON)

add_executable(train_gpt train_gpt/train_gpt.cpp)
target_link_libraries(train_gpt PRIVATE scape_gpt scape::scape train_gpt_support)
set_target_properties(train_gpt PROPERTIES
  RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}/train_gpt)

# The README's demo: train_gpt with only the optimizer that its suite `quick` needs.
add_executable(train_gpt_quick EXCLUDE_FROM_ALL train_gpt/train_gpt.cpp)
target_link_libraries(train_gpt_quick PRIVATE scape_gpt scape::scape train_gpt_support)
target_compile_definitions(train_gpt_quick PRIVATE SCAPE_EXAMPLES_QUICK)

add_subdirectory(basis_rotation)
add_subdirectory(muon)

# The studies come with the examples; a short test run builds them on request.
if(SCAPE_BUILD_TESTS AND NOT SCAPE_TEST_ALL)
  set(on_request EXCLUDE_FROM_ALL)
endif()
add_subdirectory(../bench/studies studies ${on_request})
