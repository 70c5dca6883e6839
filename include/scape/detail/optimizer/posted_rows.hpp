// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Brings a few doubles of each step from the context's memory to the host, which reads them some
//! steps later, and so need not wait for the device.

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/base/seal.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Has one row for each rank of a node, which the node all-gathers.
template <class Context>
class posted_rows {
 public:
  //! A row has `length` doubles. A step's rows can be read for `lag` further steps.
  posted_rows(int length, int ranks_per_node, int lag)
      : stride_(at(length + 1) / 2 * 2 + sizeof(seal) / sizeof(double)),
        posts_(at(lag + 1)),
        in_context_(at(ranks_per_node) * stride_ * sizeof(double)),
        on_host_(posts_.size() * in_context_.bytes().size()) {}

  //! Returns the rows in the context's memory. Each ends with room for a checksum.
  [[nodiscard]] std::span<std::byte> rows() const noexcept { return in_context_.bytes(); }
  [[nodiscard]] double* row(int local_rank) const noexcept {
    return reinterpret_cast<double*>(rows().data()) + at(local_rank) * stride_;
  }
  [[nodiscard]] std::size_t stride() const noexcept { return stride_; }

  //! Copies the rows of a step to the host, after the context's work. A delayed step calls it in
  //! the background.
  void post(caller op, Context const& ctx, std::int64_t step) {
    runtime<Context>::enqueue_copy(op, ctx, copy_of(step), rows().data(), rows().size());
    posts_[slot_of(step)].copied.record(op, ctx);
    posts_[slot_of(step)].step = step;
  }
  //! Returns the rows that were posted in `step`, or an empty span. Calls wait() if the context has
  //! yet to make that copy.
  template <class Wait>
  [[nodiscard]] std::span<double const> read(std::int64_t step, Wait const& wait) const {
    if (step < 0 || posts_[slot_of(step)].step != step) return {};
    if (!posts_[slot_of(step)].copied.is_reached()) wait();
    return {copy_of(step), rows().size() / sizeof(double)};
  }
  void forget() noexcept {
    for (auto& each : posts_) each.step = -1;
  }

 private:
  struct posted {
    std::int64_t step = -1;
    typename runtime<Context>::marker copied;
  };
  [[nodiscard]] std::size_t slot_of(std::int64_t step) const noexcept {
    return at(step) % posts_.size();
  }
  [[nodiscard]] double* copy_of(std::int64_t step) const noexcept {
    return reinterpret_cast<double*>(on_host_.bytes().data() + slot_of(step) * rows().size());
  }

  std::size_t stride_;
  std::vector<posted> posts_;
  typename runtime<Context>::buffer in_context_;
  typename runtime<Context>::host_side_buffer on_host_;
};

}  // namespace scape::detail
