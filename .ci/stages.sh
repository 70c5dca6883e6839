# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# shellcheck disable=SC2034 # .ci/run reads this file, and uses the lists.

# Every run has these stages, in this order.
default_stages=(
  format layers tidy tests package wheel pytorch migrations frameworks_sample pytorch_gpu_sample
  gpu_runner asan_sample cuda_kernels cuda_compose lint_types lint_changed
)

# `.ci/run all` has these. It leaves out those above of which another stage does everything.
all_stages=(
  format layers tidy tests package package_extras site tests_extras
  wheel pytorch migrations frameworks megatron torchft torchtitan soak gpu_runner
  pytorch_gpu pytorch_nvidia frameworks_gpu megatron_gpu torchft_gpu torchtitan_gpu
  pytorch_gpu_extras pytorch_extras frameworks_extras megatron_extras torchft_extras
  torchtitan_extras oldest_torch wheel_extras
  convergence convergence_extras step_timer bench bench_extras
  asan tsan mpich_extras gcc_oldest clang_newest arm arm_sve arm_sve_extras cmake_versions
  cuda_optimizer cuda_processes cuda_sites cuda_sites_extras cuda_steps cuda_communicator
  cuda_kernels cuda_compose cuda_nvidia cuda_schedules cuda_examples cuda_c_interface cuda_recovery
  cuda_benchmarks gpu_bundle cuda_headers cuda_headers_extras cuda_oldest cuda_newest
  lint_types lint
)
