# SPDX-License-Identifier: Apache-2.0
# Read by ctest. Registers up to five tests for a source file, and none that would run no case:
#   <name>, <name>.more  the first 15 cases and the rest, which can run in parallel
#   <name>.kernels       the cases of step_kernels.cuh, which need to run for one device count only
#   <name>.failure       cases with "failure" in their name. They provoke errors of the device or of
#                        NCCL, so no such error is expected in the other tests.
#   <name>.old_driver    cases with "old driver" in their name. An emulator imitates the driver of
#                        CUDA 12.2 for them; on a newer real driver they are skipped.

function(scape_add_device_test name program labels)
  execute_process(COMMAND ${program} --count ${ARGN} OUTPUT_VARIABLE listing ERROR_QUIET)
  # A program that is missing or cannot start is registered too, and fails.
  if(listing MATCHES "filters: ([0-9]+)")
    set(count ${CMAKE_MATCH_1})  # the next MATCHES clears it
    if(count EQUAL 0 OR (count LESS 16 AND name MATCHES "\\.more$"))
      return()
    endif()
  endif()
  if(name MATCHES "^nccl_processes")  # an emulator runs these on NVIDIA's NCCL
    list(APPEND labels nvidia)
  endif()
  add_test(${name} ${program} ${ARGN})
  set_tests_properties(${name} PROPERTIES
    LABELS "${labels}" TIMEOUT 900 SKIP_RETURN_CODE 77 ENVIRONMENT CUDA_MODULE_LOADING=EAGER)
  if(name MATCHES "\\.old_driver$")
    set_tests_properties(${name} PROPERTIES
      ENVIRONMENT "CUDA_MODULE_LOADING=EAGER;GPULESS_DRIVER=12020")
  endif()
  # These sweeps start a new job for every collective at which a rank can fail.
  if(name MATCHES "^nccl_(processes|sites|sparse_regroup|sparse_seals)")
    set_tests_properties(${name} PROPERTIES TIMEOUT 3600)
  endif()
  if(name MATCHES "^nccl_sparse_")  # the longest tests start first
    set_tests_properties(${name} PROPERTIES COST 1)
  endif()
endfunction()

# scape_add_device_tests(<name> <program> <label> [<filter for the file's cases>])
function(scape_add_device_tests name program label)
  set(rest ${ARGN} "--test-case-exclude=*failure*,old driver*" --source-file-exclude=*step_kernels*)
  scape_add_device_test(${name} ${program} ${label} ${rest} --last=15)
  scape_add_device_test(${name}.more ${program} ${label} ${rest} --first=16)
  scape_add_device_test(${name}.kernels ${program} "${label};cuda" ${ARGN}
                        --source-file=*step_kernels*)
  scape_add_device_test(${name}.failure ${program} "${label};failure" ${ARGN} --test-case=*failure*)
  scape_add_device_test(${name}.old_driver ${program} ${label} ${ARGN} "--test-case=old driver*")
endfunction()
