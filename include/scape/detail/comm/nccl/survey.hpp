// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Finds the machines of a communicator's ranks and the latency between them, which determine how
//! many channels a new communicator of those ranks should have.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <set>
#include <span>
#include <vector>

#include <scape/context/cuda.hpp>
#include <scape/detail/comm/channel_count.hpp>
#include <scape/detail/comm/nccl/machines.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/error.hpp>

namespace scape::detail {

struct rank_survey {
  std::vector<std::uint64_t> machines;  //!< of the ranks that have this rank's color
  //! The time of a tiny all-reduce on its slowest rank, divided by the round trips that it takes.
  //! It is equal on all ranks, and 0 if they share one machine.
  std::chrono::microseconds round_trip{0};
};

//! Collective. sum(words, stream) must all-reduce the device's `words` in place, and wait for the
//! result. It is called up to four times, and its exceptions are passed on.
//!
//! The ranks gather by summing buffers that are zero except for each rank's own entry, which opens
//! fewer connections than an all-gather. Each sum carries the ranks' times for the one before.
template <class Sum>
[[nodiscard]] rank_survey survey_ranks(caller who, int color, Sum const& sum) {
  using std::chrono::microseconds;
  using clock = std::chrono::steady_clock;
  constexpr int sums = 4;  // the first includes connecting, and the last one's time is not shared
  struct member {
    std::uint64_t color, machine, microseconds;
  };
  member own{static_cast<std::uint64_t>(color), nccl_machine(), 0};
  std::vector<member> all(static_cast<std::size_t>(who.size));
  relaxed_capture const relaxed;
  cuda_stream const stream;
  auto memory = std::make_unique<device_buffer>(all.size() * sizeof(own));
  std::span const words(reinterpret_cast<std::uint64_t*>(memory->bytes().data()),
                        all.size() * sizeof(own) / sizeof(std::uint64_t));
  auto const copy = [&](void* to, void const* from) {
    check_cuda(cudaMemcpyAsync(to, from, words.size_bytes(), cudaMemcpyDefault, stream.get()), who,
               "cudaMemcpyAsync");
    stream.synchronize();
  };
  auto const gather = [&] {
    std::ranges::fill(all, member{});
    all[static_cast<std::size_t>(who.rank)] = own;
    copy(words.data(), all.data());
    auto const start = clock::now();
    try {
      sum(words, stream.get());
    } catch (...) {
      // Leak the buffer, because cudaFree would block until the communicator's owner aborts it.
      [[maybe_unused]] auto const* const leaked = memory.release();
      throw;
    }
    own.microseconds =
        static_cast<std::uint64_t>(std::chrono::ceil<microseconds>(clock::now() - start).count());
    copy(all.data(), words.data());
  };

  gather();
  rank_survey found;
  std::set<std::uint64_t> distinct;  // The all-reduce spans the ranks of all colors.
  for (auto const& other : all) {
    distinct.insert(other.machine);
    if (other.color == own.color) found.machines.push_back(other.machine);
  }
  if (distinct.size() == 1) return found;
  found.round_trip = microseconds::max();
  for (int i = 1; i < sums; ++i) {
    gather();
    auto const slowest = std::ranges::max(all, {}, &member::microseconds).microseconds;
    found.round_trip = std::min(found.round_trip, microseconds(static_cast<std::int64_t>(slowest)));
  }
  found.round_trip /= all_reduce_round_trips(static_cast<int>(distinct.size()));
  return found;
}

}  // namespace scape::detail
