# SPDX-License-Identifier: Apache-2.0
# The tests that SCAPE_MERGE_TESTS compiles together, with the options that each has alone. Programs
# in the list `alike` use the precompiled header.
if(SCAPE_SANITIZE STREQUAL thread)
  scape_merge_tests(merged_optimizer test_sparse_collectives test_sparse_optimizer
                    test_lagged_mask_allgather test_checkpoint test_two_levels)
else()
  scape_merge_tests(merged_optimizer test_sparse_optimizer test_checkpoint)
endif()
target_compile_options(merged_optimizer PRIVATE -O1 $<$<CONFIG:Release>:-ffast-math>)

if(NOT SCAPE_SANITIZE)
  scape_merge_tests(merged_collectives test_collective_errors test_sparse_collectives
                    test_moment_rebuild test_message_balance test_released_checkpoints)
  scape_merge_tests(merged_directory test_checkpoint_directory test_checkpoint_faults
                    test_bounded_staleness test_hierarchical test_cost_model test_two_levels)
  set(alike merged_collectives merged_directory)
elseif(NOT SCAPE_SANITIZE STREQUAL thread)
  # None of these replaces operator new or a system call, which AddressSanitizer intercepts.
  scape_merge_tests(merged_collectives test_collective_errors test_moment_rebuild
                    test_checkpoint_directory test_own_communicator test_two_levels)
  set(alike merged_collectives)
endif()
foreach(program IN LISTS alike)
  target_compile_options(${program} PRIVATE $<$<CONFIG:Release>:-O0>)
endforeach()
