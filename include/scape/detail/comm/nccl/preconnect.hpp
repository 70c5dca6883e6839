// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Makes NCCL open its connections early, instead of at their first use. The first message between
//! two ranks, however small, opens all channels of that pair. The messages also tell each rank on
//! which machines its peers run.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/detail/base/fresh_id.hpp>
#include <scape/detail/comm/nccl/engine.hpp>
#include <scape/detail/comm/nccl/machines.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/typed_call.hpp>
#include <scape/error.hpp>

namespace scape::detail {

//! Runs one rank's tiny warm-up all-to-all and all-gather on a private stream. The rank's device
//! must be current in every call. A graph capture on another stream is not disturbed.
class nccl_preconnect {
 public:
  nccl_preconnect(caller who, nccl_engine& engine) : who_(who), engine_(&engine) {
    relaxed_capture const relaxed;
    auto& all = place_->on_host;
    all.assign(2 * static_cast<std::size_t>(who.size), {nccl_machine(), fresh_id()});
    void* memory = nullptr;
    check_cuda(cudaMalloc(&memory, all.size() * sizeof(greeting)), who, "cudaMalloc");
    place_->memory.reset(static_cast<greeting*>(memory));
    copy(memory, all.data());
  }
  nccl_preconnect(nccl_preconnect const&) = delete;
  nccl_preconnect& operator=(nccl_preconnect const&) = delete;
  //! Unless finish() has returned, NCCL may still use stream and memory, so they are leaked.
  ~nccl_preconnect() { [[maybe_unused]] auto const* const leaked = place_.release(); }

  //! Starts the all-to-all, and NCCL's all-gather if `with_ring`. May be called in an nccl_group.
  void start(bool with_ring) {
    auto* const stream = place_->stream.get();
    auto* const gathered = place_->memory.get();
    auto* const received = gathered + who_.size;
    auto* const own = gathered + who_.rank;
    engine_->start(who_, call_kind::send, {stream, {}}, [&](ncclComm_t comm) {
      ncclGroupStart();
      for (int peer = 0; peer < who_.size; ++peer) {
        if (peer == who_.rank) continue;
        ncclSend(own, sizeof(greeting), ncclInt8, peer, comm, stream);
        ncclRecv(received + peer, sizeof(greeting), ncclInt8, peer, comm, stream);
      }
      return ncclGroupEnd();
    });
    if (!with_ring) return;
    engine_->start(who_, call_kind::all_gather, {stream, {}}, [&](ncclComm_t comm) {
      return ncclAllGather(own, gathered, sizeof(greeting), ncclInt8, comm, stream);
    });
  }

  //! Waits for the warm-up collectives, at most for the start-up timeout. Returns the machine
  //! identifier of each rank.
  std::vector<std::uint64_t> finish() {
    engine_->synchronize(who_, "1 or more ranks did not connect", place_->stream.get());
    engine_->forget_used_kinds();
    relaxed_capture const relaxed;
    auto& all = place_->on_host;
    copy(all.data(), place_->memory.get());
    std::vector<std::uint64_t> machines(all.size() / 2);
    auto const* const received = all.data() + machines.size();
    engine_->share_aborts(received[0].name);
    for (std::size_t r = 0; r < machines.size(); ++r) machines[r] = received[r].machine;
    place_.reset();
    return machines;
  }

 private:
  struct greeting {
    std::uint64_t machine;
    std::uint64_t name;  // a proposed id for the communicator; all ranks use rank 0's
  };
  struct release {
    void operator()(greeting* memory) const noexcept { cudaFree(memory); }
  };
  struct place {
    cuda_stream stream;
    std::unique_ptr<greeting, release> memory;
    std::vector<greeting> on_host;
  };

  void copy(void* to, void const* from) const {
    auto const bytes = place_->on_host.size() * sizeof(greeting);
    check_cuda(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, place_->stream.get()), who_,
               "cudaMemcpyAsync");
    place_->stream.synchronize();
  }

  caller who_;
  nccl_engine* engine_;
  std::unique_ptr<place> place_ = std::make_unique<place>();
};

}  // namespace scape::detail
