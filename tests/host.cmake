# SPDX-License-Identifier: Apache-2.0
# The unit tests of the host backend: one program, and one ctest entry per file.

# What a test links. The build folder has the documentation's blocks.
add_library(scape_host_test INTERFACE)
target_link_libraries(scape_host_test INTERFACE scape_development scape_test_flags)
target_include_directories(scape_host_test INTERFACE
  ${CMAKE_CURRENT_SOURCE_DIR} ${CMAKE_CURRENT_BINARY_DIR})

# What CI runs under a sanitizer: the tests of what reads and writes buffers, or of what uses threads.
if(SCAPE_SANITIZE STREQUAL thread)
  set(subset tsan)
  set(sanitized sparse_collectives threads checkpoint lagged_mask_allgather sparse_optimizer
      bounded_staleness two_levels buckets delay regroup damping boost checkpoint_sites micro_batches
      typed_operations)
elseif(SCAPE_SANITIZE)
  set(subset asan)
  set(sanitized sparse_collectives collective_errors moment_rebuild released_checkpoints
      typed_operations mask_views thread_limits checkpoint
      checkpoint_directory checkpoint_faults float16 lagged_mask_allgather layout mask_code
      own_communicator packed_bitmask partitioned_topk_mask sparse_optimizer bounded_staleness
      threads two_levels wire workspace xxh64 buckets checkpoint_geometry resharding delay regroup damping boost
      checkpoint_sites micro_batches)
endif()
list(TRANSFORM sanitized PREPEND test_)

set(alone test_fast_math test_rotated_adam)  # with flags of their own
if(SCAPE_SANITIZE)
  list(APPEND alone test_checkpoint_faults)  # replaces system calls that sanitizers intercept
endif()

if(NOT (SCAPE_TEST_ALL AND TARGET scape_eigen))
  set(skipped test_rotated_adam)
endif()

scape_add_test_folder(tests_core "primitives;optim;checkpoint;migrations;comm"
                      ONLY ${sanitized} ALONE ${alone} SKIP ${skipped}
                      LIBRARIES scape_doctest_main scape_host_test)
foreach(name IN LISTS names)
  scape_register_test(${name} unit 300 ${${name}_command})
  set_tests_properties(${name} PROPERTIES FAIL_REGULAR_EXPRESSION "test cases: +0 ")
  if(name IN_LIST sanitized)
    scape_add_to_subset(${subset} ${name} ${${name}_program})
  endif()
endforeach()

add_test(NAME fixtures COMMAND sh ${CMAKE_CURRENT_SOURCE_DIR}/migrations/fixtures.sh)
set_tests_properties(fixtures PROPERTIES LABELS unit)

target_compile_options(test_fast_math PRIVATE -ffast-math)
if(TARGET test_rotated_adam)
  target_link_libraries(test_rotated_adam PRIVATE scape_eigen)
  # Compiles faster. The examples' tests run the vectorized code.
  target_compile_definitions(test_rotated_adam PRIVATE EIGEN_DONT_VECTORIZE)
endif()

if(TEST test_regroup)
  set_tests_properties(test_regroup PROPERTIES TIMEOUT 1200)
  # Its sweeps make some thousand jobs. Under a sanitizer, the caller chooses the sample.
  if(NOT SCAPE_TEST_ALL AND NOT SCAPE_SANITIZE)
    set_property(TEST test_regroup APPEND PROPERTY ENVIRONMENT SCAPE_TEST_SAMPLE=5)
  endif()
endif()
set_tests_properties(test_threads PROPERTIES COST 1)  # waits for deadlines, so it starts first
if(NOT SCAPE_SANITIZE)  # sanitizers reserve more address space than the cap allows
  scape_register_test(test_size_limits.capped unit 120
                      sh -c "ulimit -v 2000000 && exec \"$0\" \"$@\"" ${test_size_limits_command})
endif()
if(SCAPE_SANITIZE STREQUAL thread)
  scape_register_test(test_partitioned_topk_mask.threads unit 120
                      ${test_partitioned_topk_mask_command} --test-case=*threads*)
  scape_add_to_subset(tsan test_partitioned_topk_mask.threads ${test_partitioned_topk_mask_program})
endif()
if(SCAPE_MPI)  # the mpich preset builds for the oldest machine, for which top-k has its own path
  scape_add_to_subset(mpich test_partitioned_topk_mask ${test_partitioned_topk_mask_program})
endif()

# Once more, optimized and with unsafe math. The other tests look for NaN
# themselves, which these flags forbid.
function(scape_add_fast_math_test source)
  cmake_path(GET source STEM name)
  scape_add_test(${name}_fast_math SOURCES ${source} TIMEOUT 300)
  target_compile_options(${name}_fast_math PRIVATE ${ARGN})
endfunction()
if(SCAPE_TEST_ALL AND NOT SCAPE_SANITIZE)
  scape_add_fast_math_test(optim/test_sparse_optimizer.cpp -O1 -ffast-math)
  scape_add_fast_math_test(checkpoint/test_checkpoint.cpp -O1 -ffast-math)
  scape_add_fast_math_test(comm/test_own_communicator.cpp -Ofast)
endif()
