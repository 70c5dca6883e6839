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
  }

  //! The layout of the weights and gradients of the whole job.
  [[nodiscard]] scape::layout const& model() const noexcept { return model_ ? *model_ : layout; }
  //! The layout of the sharded state and of the masks.
  [[nodiscard]] scape::layout const& sharded() const noexcept {
    return owners_ ? *owners_ : layout;
  }
  //! Without options.buckets the whole vector is one bucket.
  [[nodiscard]] std::span<scape::layout const> bucket_layouts() const noexcept {
    return owners_ ? std::span(cut_) : std::span(&layout, 1);
  }

  scape::layout layout;  //!< of the optimizer's vector: the model, or this rank's node part
  geometry where;

 private:
  scape::layout const* model_;
  std::vector<scape::layout> cut_;
  std::optional<scape::layout> owners_;
};

}  // namespace scape::detail
