# SPDX-License-Identifier: Apache-2.0
# A project of its own, built by the stages cuda_oldest and cuda_newest of .ci/run. It passes
# scape's version checks the way a trainer's project would.
cmake_minimum_required(VERSION 4.4)
project(scape_cuda_versions LANGUAGES CXX CUDA)
add_subdirectory(../.. scape)

add_executable(trainer trainer.cu)
target_link_libraries(trainer PRIVATE scape::scape scape::nccl)
target_compile_options(trainer PRIVATE -Werror=all-warnings -Xcompiler=-Wall,-Wextra,-Werror)

# The other CUDA sources that users compile: the C interface and the PyTorch package.
add_library(package OBJECT ../../examples/pytorch/cpp/cuda_unity.cu)
target_link_libraries(package PRIVATE scape::scape scape::cuda)
set_target_properties(scape_c_nccl PROPERTIES EXCLUDE_FROM_ALL OFF)
set_target_properties(package scape_c_nccl PROPERTIES CUDA_ARCHITECTURES 90-virtual)
