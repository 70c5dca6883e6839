// SPDX-License-Identifier: Apache-2.0
#include "event_hook.hpp"

#include <dlfcn.h>

extern "C" cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  static auto* const next =
      reinterpret_cast<decltype(&cudaEventRecord)>(dlsym(RTLD_NEXT, "cudaEventRecord"));
  if (auto* const hook = scape::testing::before_event) hook(stream);
  return next(event, stream);
}
