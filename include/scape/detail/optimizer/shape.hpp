// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The layouts that follow from an optimizer's model and options. They never change.

#include <optional>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/geometry/buckets.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

struct optimizer_shape {
  SCAPE_NOINLINE optimizer_shape(scape::layout parameters, sparse_optimizer_options const& o,
                                 state_placement const& within)
      : layout(std::move(parameters)), model_(within.model) {
    if (o.buckets > 0) {
      cut_ = detail::bucket_layouts(model(), within, o.buckets, o.density);
      owners_ = owners_layout(cut_);
    }
    where = geometry_of(model(), within.part, bucket_layouts());
    if (o.damping > 0) find_matrices(o.damping, within.slice_begins);
  }
  optimizer_shape(optimizer_shape const&) = delete;
  optimizer_shape& operator=(optimizer_shape const&) = delete;
  SCAPE_NOINLINE ~optimizer_shape() = default;

  //! The layout of the weights and gradients of the whole job.
  [[nodiscard]] scape::layout const& model() const noexcept { return model_ ? *model_ : layout; }
  //! The layout of the sharded state and of the masks.
  [[nodiscard]] scape::layout const& sharded() const noexcept {
    return owners_ ? *owners_ : layout;
  }
  //! Returns each bucket's layout. Without options.buckets the whole vector is one bucket.
  [[nodiscard]] std::span<scape::layout const> bucket_layouts() const noexcept {
    return owners_ ? std::span(cut_) : std::span(&layout, 1);
  }

  //! The layout of the optimizer's vector: the whole model, or in a hierarchy this rank's part.
  scape::layout layout;
  geometry where;
  //! The matrices that damping acts on, with their offsets in the optimizer's vector.
  std::vector<damped_matrix> matrices;

 private:
  //! Lists the matrices to damp. In a hierarchy a rank may hold only slices of a tensor, and each
  //! contiguous slice is then damped as a separate matrix.
  SCAPE_COLD void find_matrices(int directions, std::span<std::int64_t const> slice_begins) {
    if (slice_begins.empty()) expect_shapes("sparse_optimizer", model());
    std::int64_t done = 0;
    for (auto const& run : model_ != nullptr ? where.runs : run_list{{0, layout.size()}}) {
      for (std::size_t t = 0; auto const& span : model().spans()) {
        auto const origin = span.offset - (slice_begins.empty() ? 0 : slice_begins[t++]);
        auto const first = std::max(span.offset, run.begin);
        auto const last = std::min(span.offset + span.length, run.end);
        if (first >= last) continue;
        add_matrices(matrices, span, {first - origin, last - origin}, done + first - run.begin,
                     directions);
      }
      done += run.size();
    }
  }

  scape::layout const* model_;
  std::vector<scape::layout> cut_;
  std::optional<scape::layout> owners_;
};

}  // namespace scape::detail
