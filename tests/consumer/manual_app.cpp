// SPDX-License-Identifier: Apache-2.0
//! @file
//! The program that manual.sh builds. It needs C++20, scape's headers and, under nvcc, libnccl.

#include <cstdio>

#include <scape/config.hpp>
#include <scape/version.hpp>
#if defined(__CUDACC__)
#include <nccl.h>
#endif

int main() {
#if defined(__CUDACC__)
  int version = 0;
  if (ncclGetVersion(&version) != ncclSuccess) return 1;
#endif
  std::printf("built with scape %d.%d\n", SCAPE_VERSION_MAJOR, SCAPE_VERSION_MINOR);
}
