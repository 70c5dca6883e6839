// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Divides the verification of checkpoint files among the ranks that load them together.
//!
//! A checksum covers a whole state, so one rank reads each file to its end, normally the rank that
//! needs most of its residual. The other ranks read only the ranges that they need. A bad copy or a
//! bad read could give them other bytes than were verified. To detect that, the verifying rank adds
//! each element's hash to its "balance" once per rank that needs the element, and each such rank
//! subtracts the hash of what it read. The balances of all ranks must add up to 0.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>

#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/stream_source.hpp>

namespace scape::detail {

//! Hashes each word together with its offset, and sums the hashes. An array's total therefore does
//! not depend on how the array is split into pieces.
template <class Word>
[[nodiscard]] std::uint64_t sum_of_hashes(std::uint64_t offset,
                                          std::span<std::byte const> bytes) noexcept {
  std::uint64_t sum = 0;
  for (std::size_t i = 0; i < bytes.size(); i += sizeof(Word)) {
    Word word = 0;
    std::memcpy(&word, bytes.data() + i, sizeof(Word));
    auto x = word + (offset + i) * 0x9e3779b97f4a7c15U;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9U;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebU;
    sum += x ^ (x >> 31);
  }
  return sum;
}

class shared_reading {
 public:
  explicit shared_reading(checkpoint_loader& loader) : loader_(&loader) {}

  //! Reads the sections of a file: all of them if this rank verifies the file, and otherwise only
  //! the ranges that it needs. Returns true if it read to the end.
  bool read(stream_source<checkpoint_loader>& file, int source) {
    if (file.needs_whole_read() || checker_of(source) == loader_->rank()) {
      file.read_all([&](auto const&... piece) { add_checked(piece...); });
      return true;
    }
    if (loader_->needs(source))
      file.read_runs([&](auto const&... piece) { balance_ -= hash_of(piece...); });
    return false;
  }
  //! This rank's term of the cross-rank checksum. The terms add up to 0 if all ranks read the same
  //! bytes.
  [[nodiscard]] std::uint64_t balance() const noexcept { return balance_; }

 private:
  static std::uint64_t hash_of(stored_array const& array, std::int64_t first,
                               std::span<std::byte const> bytes) noexcept {
    auto const offset = static_cast<std::uint64_t>(first) * array.element;
    return array.element == 2 ? sum_of_hashes<std::uint16_t>(offset, bytes)
                              : sum_of_hashes<std::uint32_t>(offset, bytes);
  }

  [[nodiscard]] int checker_of(int source) const {
    auto const& plan = loader_->plan();
    auto const node = plan.from().node_of(source), width = plan.to().ranks_per_node();
    auto const reader = node % plan.to().nodes();
    int best = 0;
    std::int64_t most = 0;
    for (int i = 0; i < width; ++i) {
      auto const count = plan.count(route::summed, source, reader * width + i);
      if (count <= most) continue;
      best = i;
      most = count;
    }
    // A file with the mean residual holds only sharded data, so most of it goes to the new node
    // whose shard is at the same offset.
    auto const owner = std::int64_t{node} * plan.to().nodes() / plan.from().nodes();
    return (loader_->has_mean() ? static_cast<int>(owner) : reader) * width + best;
  }
  //! Returns the number of new ranks that read each element of `array`.
  [[nodiscard]] std::uint64_t readers_of(stored_array const& array) const {
    auto const& plan = loader_->plan();
    if (!array.masks && !array.bases)
      return array.how == route::gathered ? static_cast<std::uint64_t>(plan.to().nodes()) : 1;
    std::uint64_t count = 0;
    for (int target = 0; target < plan.to().ranks(); ++target) {
      bool const reads = array.bases ? loader_->takes_whole(array, target)
                                     : target == loader_->rank() ||
                                           plan.count(array.how, array.source, target) > 0;
      if (reads) ++count;
    }
    return count;
  }
  void add_checked(stored_array const& array, std::int64_t first, std::span<std::byte const> bytes,
                   std::span<reshard_run const> own) {
    auto const readers = readers_of(array);
    std::size_t taken = 0;
    for_each_cut(own, array.element, first, bytes,
                 [&](reshard_run const&, auto cut) { taken += cut.size(); });
    if (readers == 1 && taken == bytes.size()) return;
    balance_ += readers * hash_of(array, first, bytes);
    for_each_cut(own, array.element, first, bytes, [&](reshard_run const& run, auto cut) {
      balance_ -= hash_of(array, run.from, cut);
    });
  }

  checkpoint_loader* loader_;
  std::uint64_t balance_ = 0;
};

}  // namespace scape::detail
