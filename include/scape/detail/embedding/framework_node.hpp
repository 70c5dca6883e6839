// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements node_topology's collectives with a framework's allocator and collectives. Unlike
//! node_collectives, it holds buffers only while it needs them, so the model can reuse the memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/geometry/node_cut.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/wire.hpp>

namespace scape::detail {

//! The framework's callbacks for the collectives within a node. When a callback returns, its work
//! is complete or enqueued on the context's stream. All buffers come from `lend`, and `rows` has
//! one row of `row_bytes` bytes for each rank.
struct node_calls {
  using address = std::uintptr_t;
  //! Frees the buffer with the number `slot`, and returns a new one of `bytes` bytes, aligned to
  //! 16.
  std::function<address(int slot, std::size_t bytes)> lend;
  std::function<void(address rows, std::size_t row_bytes)> all_gather;
  std::function<void(address rows, address inbox, std::size_t row_bytes)> all_to_all;
  //! The framework's averaging reduce-scatter, which may sum in any order. If it is empty, scape
  //! uses all_to_all and sums in rank order.
  std::function<void(address rows, address mean, std::size_t row_bytes)> reduce_scatter;
  //! The largest size of the staging buffer into which separate tensors are copied for a
  //! collective.
  std::size_t most_rows_bytes = 0;
};

template <class Context>
class framework_node {
 public:
  using context_type = Context;

  template <class T>
  using mean_type = T;
  //! scape need not serialize collectives within and between nodes, since the framework orders
  //! them.
  static constexpr bool takes_turns = false;
  //! scape adds no checksums within the node, since the framework checks what arrives.
  static constexpr bool checks_arrival = false;

  [[nodiscard]] static std::size_t inbox_bytes(node_parts const&, bool) noexcept { return 0; }

  framework_node(node_calls calls, node_cut const& cut, wire sums)
      : calls_(std::move(calls)),
        rank_(cut.part.index),
        sums_(cut.batches.size(), residual_of(sums)) {}

  [[nodiscard]] int rank() const noexcept { return rank_; }

  [[nodiscard]] residual_pointer sums(std::size_t b, node_batch const& batch) {
    auto& sums = sums_[b];
    if (sums.data == nullptr) sums.data = lend(slot_of(b), sums.bytes(batch.parts.size)).data();
    return sums;
  }
  void release(std::size_t b) {
    sums_[b].data = nullptr;
    lend(slot_of(b), 0);
    release_staging();
  }
  [[nodiscard]] std::span<std::byte> staging(Context const&, std::size_t bytes) {
    return lend(for_staging, bytes);
  }
  void release_staging() { lend(for_staging, 0); }
  [[nodiscard]] std::span<std::byte> rows(Context const&, std::size_t bytes) {
    return lend(for_rows, std::min(bytes, calls_.most_rows_bytes));
  }
  void release_rows() { lend(for_rows, 0); }

  //! Averages `rows` over the node's ranks, and writes this rank's part to `mean`. All parts must
  //! have the same length, and be aligned to 16 bytes.
  template <class T>
  void reduce_scatter(caller op, Context const& ctx, T const* rows, node_parts const& parts,
                      T* mean, bool) {
    if (parts.size == 0) return;
    if (calls_.reduce_scatter)
      return calls_.reduce_scatter(address_of(rows), address_of(mean), bytes<T>(parts.block));
    auto const* const inbox =
        reinterpret_cast<T const*>(lend(for_inbox, bytes<T>(parts.size)).data());
    calls_.all_to_all(address_of(rows), address_of(inbox), bytes<T>(parts.block));
    constexpr int width = 16 / sizeof(T);
    runtime<Context>::for_each_index(
        op, ctx, parts.block / width,
        mean_of_ranks<T, width, T>{nullptr, inbox, parts.block, parts.count, parts.count,
                                   1 / static_cast<float>(parts.count), mean});
    lend(for_inbox, 0);
  }
  template <class T>
  void all_gather(caller, Context const&, T* rows, node_parts const& parts) {
    calls_.all_gather(address_of(rows), bytes<T>(parts.block));
  }

  //! Checks nothing, because the framework itself verifies that its ranks start alike.
  static std::uint64_t expect_alike(caller, Context const&, start_record const& own, int) noexcept {
    return own.id;
  }

 private:
  static constexpr int for_staging = 0, for_rows = 1, for_inbox = 2;

  static int slot_of(std::size_t batch) noexcept { return for_inbox + 1 + static_cast<int>(batch); }
  template <class T>
  static std::size_t bytes(std::int64_t count) noexcept {
    return at(count) * sizeof(T);
  }
  static node_calls::address address_of(void const* memory) noexcept {
    return reinterpret_cast<node_calls::address>(memory);
  }
  std::span<std::byte> lend(int slot, std::size_t size) {
    // NOLINTNEXTLINE(performance-no-int-to-ptr)
    return {reinterpret_cast<std::byte*>(calls_.lend(slot, size)), size};
  }

  node_calls calls_;
  int rank_;
  // Each batch's buffer of accumulated gradients, which is null until its first gradient arrives.
  std::vector<residual_pointer> sums_;
};

}  // namespace scape::detail
