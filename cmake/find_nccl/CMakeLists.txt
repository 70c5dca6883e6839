# SPDX-License-Identifier: Apache-2.0
# Tells gpu.sh which NCCL scape's build would use, if any.
cmake_minimum_required(VERSION 4.4)
project(find_nccl LANGUAGES CXX)
list(APPEND CMAKE_MODULE_PATH ${PROJECT_SOURCE_DIR}/..)
# The tests and benchmarks create communicators; adopting one would need only 2.19.
find_package(NCCL 2.27 QUIET REQUIRED)
message(STATUS "NCCL ${NCCL_VERSION} in ${NCCL_LIBRARY}")
