// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The work of a function as a CUDA graph.

#include <cuda_runtime.h>

#include <scape/context/cuda.hpp>

namespace scape::testing {

class captured_graph {
 public:
  template <class F>
  captured_graph(cudaStream_t stream, F const& enqueue) : stream_(stream) {
    check(cudaStreamBeginCapture(stream, cudaStreamCaptureModeThreadLocal));
    enqueue();
    check(cudaStreamEndCapture(stream, &graph_));
    check(cudaGraphInstantiate(&executable_, graph_, 0));
  }
  captured_graph(captured_graph const&) = delete;
  captured_graph& operator=(captured_graph const&) = delete;
  ~captured_graph() {
    cudaGraphExecDestroy(executable_);
    cudaGraphDestroy(graph_);
  }
  void launch() const { check(cudaGraphLaunch(executable_, stream_)); }

 private:
  static void check(cudaError_t code) {
    detail::check_cuda(code, "captured_graph", "a graph call");
  }

  cudaStream_t stream_;
  cudaGraph_t graph_ = nullptr;
  cudaGraphExec_t executable_ = nullptr;
};

}  // namespace scape::testing
