// SPDX-License-Identifier: Apache-2.0
#pragma once

#include <cuda_runtime_api.h>

namespace scape::testing {

//! In a program with event_hook.cpp, every cudaEventRecord calls this function first.
inline void (*before_event)(cudaStream_t) = nullptr;

}  // namespace scape::testing
