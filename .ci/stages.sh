# SPDX-License-Identifier: Apache-2.0
# shellcheck shell=bash
# shellcheck disable=SC2034 # .ci/run reads this file, and uses the lists.

# Stages run in the order of their list, apart from the linters, which run in the background. The
# Python stages come first, so that the C++ and CUDA programs compile beside them.

default_stages=(
  format layers package wheel pytorch migrations frameworks_sample gpu_runner pytorch_gpu_sample
  tests asan_sample cuda_kernels cuda_compose
  tidy lint_types lint_changed
)

# These stages contain the default ones: tests_extras has the cases of tests and package, lint
# contains lint_changed, and each X contains X_sample.
all_stages=(
  format layers package_extras site
  wheel pytorch migrations frameworks megatron torchft torchtitan soak gpu_runner
  pytorch_gpu pytorch_nvidia frameworks_gpu megatron_gpu torchft_gpu torchtitan_gpu
  pytorch_extras frameworks_extras megatron_extras torchft_extras torchtitan_extras
  oldest_torch wheel_extras convergence step_timer
  tests_extras asan tsan mpich bench gcc_oldest clang_newest arm arm_sve
  cuda_kernels cuda_compose cuda_optimizer cuda_steps cuda_communicator cuda_processes cuda_sites
  cuda_schedules cuda_examples cuda_recovery cuda_benchmarks gpu_bundle
  cuda_consumer cuda_oldest cuda_newest
  cuda_headers tidy lint_types lint
)
