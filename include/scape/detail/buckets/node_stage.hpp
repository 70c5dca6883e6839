// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The dense collectives within a node, bucket by bucket, for bucket_step.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/message/residual.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/node_collectives.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/hierarchy.hpp>

namespace scape::detail {

//! Gives all parts one norm and one skip decision.
struct share_step_terms {
  step_state* state;

  [[nodiscard]] SCAPE_HOST_DEVICE part_norm own() const {
    return {state->squared_norm, state->nonfinite};
  }
  SCAPE_HOST_DEVICE void take(part_norm const& sum) const {
    state->squared_norm = sum.squared;
    state->nonfinite = sum.nonfinite;
  }
};

//! Copies between a table of tensors and an array, a window of 8 elements per index. An absent
//! tensor is left out.
template <class T>
struct copy_staged {
  static constexpr std::int64_t width = 8;
  tensor_view<T> tensors;
  T* staged;
  std::int64_t length;
  bool into_tensors;

  SCAPE_HOST_DEVICE void operator()(std::int64_t window) const noexcept {
    auto const first = window * width, n = length - first < width ? length - first : width;
    auto* const direct = tensors.find(first, n);
    for (std::int64_t j = 0; j < n; ++j) {
      auto* const element = direct != nullptr ? direct + j : tensors.find(first + j, 1);
      if (element == nullptr) continue;
      (into_tensors ? *element : staged[first + j]) = into_tensors ? staged[first + j] : *element;
    }
  }
};

//! A rank's gradients add up in a vector of the residual's type, which takes the place of the
//! trainer's gradient buffer.
template <communicator C>
class node_stage {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using dense = node_collectives<C>;

 public:
  static constexpr bool exists = true;

  [[nodiscard]] static std::size_t storage_bytes(std::int64_t n, int parts,
                                                 sparse_optimizer_options const& options) {
    auto const ranges = cut_buckets(n, parts, options.buckets);
    workspace_size size;
    size.add_bytes(residual_of(options.residual_format).bytes(n))
        .add_bytes(staging_bytes(ranges, parts));
    for (auto const& range : ranges) size.add_bytes(dense::storage_bytes({range.size(), parts}));
    return size.bytes();
  }

  node_stage(caller op, hierarchy<C>& ranks, std::int64_t n,
             sparse_optimizer_options const& options, arena& storage)
      : ranks_(&ranks),
        ranges_(cut_buckets(n, parts(), options.buckets)),
        gradient_(residual_of(options.residual_format)),
        staging_(take(storage, staging_bytes(ranges_, parts()))) {
    gradient_.data = take(storage, gradient_.bytes(n)).data();
    buckets_.reserve(ranges_.size());
    for (auto const& range : ranges_)
      buckets_.emplace_back(ranks.within_node(), range.size(), storage);
    runtime::clear(op, {gradient_.data, gradient_.bytes(n)});  // frozen spans stay zero
  }

  [[nodiscard]] residual_pointer gradient() const noexcept { return gradient_; }

  //! Returns this rank's part of the node's mean of a bucket, and gives `ctx` scratch memory for
  //! its norm.
  float const* reduce_scatter(caller op, context_type& ctx, std::size_t b) {
    auto const n = ranges_[b].size();
    arena staging(staging_, op);
    auto const mean = staging.take<float>(node_parts{n, parts()}[ranks_->local_rank()].size());
    ctx.scratch = staging.rest();
    (gradient_ + ranges_[b].begin).visit([&]<class T>(T* values) {
      std::span<T const> const all(values, static_cast<std::size_t>(n));
      within_node([&] { buckets_[b].reduce_scatter(op, ctx, all, mean, true); });
    });
    return mean.data();
  }
  void share_terms(caller op, context_type const& ctx, step_state* state) {
    within_node([&] { buckets_[0].all_reduce(op, ctx, share_step_terms{state}); });
  }

  //! Fills in the other ranks' parts of a bucket.
  template <class T>
  void all_gather(caller op, context_type const& ctx, std::size_t b, T* weights) {
    std::span const all(weights + ranges_[b].begin, static_cast<std::size_t>(ranges_[b].size()));
    within_node([&] { buckets_[b].all_gather(op, ctx, all); });
  }
  template <class T>
  void all_gather(caller op, context_type const& ctx, std::size_t b,
                  tensor_view<T> const& weights) {
    if (parts() == 1) return;
    auto const n = ranges_[b].size();
    auto const staged = arena(staging_, op).take<T>(n);
    auto const copy = [&](index_range range, bool into_tensors) {
      copy_staged<T> const f{weights + (ranges_[b].begin + range.begin),
                             staged.data() + range.begin, range.size(), into_tensors};
      runtime::for_each_index(op, ctx, (range.size() + f.width - 1) / f.width, f);
    };
    auto const own = node_parts{n, parts()}[ranks_->local_rank()];
    copy(own, false);
    within_node([&] { buckets_[b].all_gather(op, ctx, staged); });
    copy({0, own.begin}, true);
    copy({own.end, n}, true);
  }
  [[nodiscard]] std::size_t buckets() const noexcept { return ranges_.size(); }

  //! Compares all ranks of the job. Each part has masks of its own.
  SCAPE_COLD void expect_alike(caller op, context_type const& ctx, start_record own) const {
    own.hashes[start_record::masks] = 0;
    expect_same_records(op, own, gather(ctx, *ranks_, own));
  }

 private:
  static std::span<std::byte> take(arena& storage, std::size_t bytes) {
    return storage.take<std::byte>(static_cast<std::int64_t>(bytes));
  }
  static std::size_t staging_bytes(run_list const& ranges, int parts) {
    std::size_t most = 0;
    for (auto const& range : ranges) {
      node_parts const cut{range.size(), parts};
      workspace_size sums;
      sums.add<float>(cut.longest()).add<double>(window_count(cut.longest()));
      sums.add_bytes(dense::scratch_bytes(cut, true));
      most = std::max({most, sums.bytes(), workspace_size().add<float>(range.size()).bytes()});
    }
    return most;
  }
  [[nodiscard]] int parts() const noexcept { return ranks_->ranks_per_node(); }
  template <class F>
  void within_node(F const& f) {
    on_level(*ranks_, level::within_node, f);
  }

  hierarchy<C>* ranks_;
  run_list ranges_;
  residual_pointer gradient_;
  std::span<std::byte> staging_;
  std::vector<dense> buckets_;
};

}  // namespace scape::detail
