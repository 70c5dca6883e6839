// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Double-buffers a residual that is offloaded to host memory: while kernels work on one bucket in
//! device memory, copy engines write back the one before and fetch the one after.

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/error.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Keeps the residuals of the next two buckets to be sent in device memory; buckets are sent from
//! the last to the first. Kernels access the other buckets directly in host memory. Without staging
//! memory, this class returns pointers into the residual itself.
template <class Context>
class staged_residual {
 public:
  //! `slot_bytes` is the size of the longest bucket's residual, or 0 to turn staging off.
  staged_residual(residual_pointer residual, std::span<layout const> buckets,
                  std::size_t slot_bytes, arena& memory)
      : residual_(residual), slots_(slot_bytes == 0 ? 0 : 2) {
    for (auto const& l : buckets) begins_.push_back(begins_.back() + l.size());
    for (auto& slot : slots_) slot.data = take_bytes(memory, slot_bytes).data();
  }

  void begin_step(caller op, Context const& ctx) {
    for (std::size_t i = 0; i < slots_.size() && i + 1 < begins_.size(); ++i) {
      auto const b = begins_.size() - 2 - i;
      fetch(op, slots_[b % 2].copies.after(op, ctx), b);
    }
  }
  //! Returns the current location of bucket b's residual. If the bucket is staged, later work on
  //! the context waits for its copy to arrive.
  [[nodiscard]] residual_pointer of(caller op, Context const& ctx, std::size_t b) {
    if (slots_.empty() || slots_[b % 2].bucket != b) return home(b);
    slots_[b % 2].copies.join(op, ctx);
    return {slots_[b % 2].data, residual_.is_float};
  }
  //! Copies bucket b's residual back to host memory, and prefetches bucket b - 2 into the freed
  //! slot. Call it once bucket b is packed.
  void retire(caller op, Context const& ctx, std::size_t b) {
    if (slots_.empty()) return;
    auto& own = slots_[b % 2];
    auto const copies = own.copies.after(op, ctx);
    runtime<Context>::enqueue_copy(op, copies, home(b).data, own.data, bytes(b));
    own.bucket = none;
    if (b >= 2) fetch(op, copies, b - 2);
  }
  //! Orders the context's work after all copies.
  void join(caller op, Context const& ctx) {
    for (auto& slot : slots_) slot.copies.join(op, ctx);
  }

 private:
  static constexpr std::size_t none = ~std::size_t{0};
  struct staging_slot {
    std::byte* data = nullptr;
    std::size_t bucket = none;
    typename runtime<Context>::beside copies;
  };

  [[nodiscard]] residual_pointer home(std::size_t b) const { return residual_ + begins_[b]; }
  [[nodiscard]] std::size_t bytes(std::size_t b) const {
    return residual_.bytes(begins_[b + 1] - begins_[b]);
  }
  void fetch(caller op, Context const& copies, std::size_t b) {
    runtime<Context>::enqueue_copy(op, copies, slots_[b % 2].data, home(b).data, bytes(b));
    slots_[b % 2].bucket = b;
  }

  residual_pointer residual_;
  std::vector<std::int64_t> begins_ = {0};  // Each bucket's offset, followed by the total length.
  std::vector<staging_slot> slots_;
};

}  // namespace scape::detail
