// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Makes NCCL open its connections, which it otherwise does at their first use. The first message
//! to or from a peer opens all channels of that pair, whatever its size.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <cstddef>
#include <memory>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/nccl/engine.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/typed_call.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! One rank's all-to-all and all-gather of a byte, on a stream of their own. The rank's device is
//! current in every call. Does not disturb a graph capture on another stream.
class nccl_preconnect {
 public:
  nccl_preconnect(caller who, nccl_engine& engine) : who_(who), engine_(&engine) {
    relaxed_capture const relaxed;
    auto const bytes = 2 * static_cast<std::size_t>(who.size);
    void* memory = nullptr;
    check_cuda(cudaMalloc(&memory, bytes), who, "cudaMalloc");
    place_->memory.reset(static_cast<std::byte*>(memory));
    check_cuda(cudaMemsetAsync(memory, 0, bytes, place_->stream.get()), who, "cudaMemsetAsync");
  }
  nccl_preconnect(nccl_preconnect const&) = delete;
  nccl_preconnect& operator=(nccl_preconnect const&) = delete;
  //! Unless finish() has returned, NCCL may still use stream and memory, so they are leaked.
  ~nccl_preconnect() { [[maybe_unused]] auto const* const leaked = place_.release(); }

  //! May be called in an nccl_group.
  void start() {
    auto* const stream = place_->stream.get();
    auto* const gathered = place_->memory.get();
    auto* const received = gathered + who_.size;
    auto* const own = gathered + who_.rank;
    engine_->start(who_, call_kind::send, {stream, {}}, [&](ncclComm_t comm) {
      ncclGroupStart();
      for (int peer = 0; peer < who_.size; ++peer) {
        if (peer == who_.rank) continue;
        ncclSend(own, 1, ncclInt8, peer, comm, stream);
        ncclRecv(received + peer, 1, ncclInt8, peer, comm, stream);
      }
      return ncclGroupEnd();
    });
    engine_->start(who_, call_kind::all_gather, {stream, {}}, [&](ncclComm_t comm) {
      return ncclAllGather(own, gathered, 1, ncclInt8, comm, stream);
    });
  }

  //! Waits, within the start-up timeout.
  void finish() {
    engine_->synchronize(who_, "1 or more ranks did not connect", place_->stream.get());
    engine_->forget_used_kinds();
    relaxed_capture const relaxed;
    place_.reset();
  }

 private:
  struct release {
    void operator()(std::byte* memory) const noexcept { cudaFree(memory); }
  };
  struct place {
    cuda_stream stream;
    std::unique_ptr<std::byte, release> memory;
  };

  caller who_;
  nccl_engine* engine_;
  std::unique_ptr<place> place_ = std::make_unique<place>();
};

}  // namespace scape::detail
