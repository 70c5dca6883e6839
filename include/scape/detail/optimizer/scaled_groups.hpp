// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Applies the spans' lr_scale and decay_scale without work per element: each distinct combination
//! of parameter group and scales becomes a group of its own for the update pass.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

#include <scape/detail/host/runtime.hpp>
#include <scape/layout.hpp>
#include <scape/update_rule.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Returns the largest size, over all shards, of the list that the layout's member `of` returns.
template <class Of>
[[nodiscard]] std::int64_t most_per_shard(layout const& l, Of of) noexcept {
  std::size_t most = 0;
  for (int p = 0; p < l.shards(); ++p) most = std::max(most, (l.*of)(p).size());
  return static_cast<std::int64_t>(most);
}

struct group_scale {
  int group;
  float lr;
  float decay;
};

struct scale_group {
  group_scale const* scales;
  group_arguments const* in;
  group_arguments* out;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const {
    auto const s = scales[i];
    out[i] = {in[s.group].lr * s.lr, in[s.group].weight_decay * s.decay};
  }
};

template <class Context>
class scaled_groups {
 public:
  //! Adds to `size` an upper bound of the storage that the constructor needs on any rank.
  static void add_storage(workspace_size& size, layout const& l) {
    std::int64_t const scaled = l.has_scales() ? std::ssize(l.spans()) : 0;
    auto const ranges = std::max(scaled, most_per_shard(l, &layout::group_ranges));
    size.add<group_scale>(scaled).add<group_arguments>(scaled).add<layout::group_range>(ranges);
  }

  //! Refers to `l`, which must outlive this object.
  scaled_groups(caller who, layout const& l, int rank, arena& memory) : plain_(&l) {
    if (l.has_scales()) {
      auto const scales = regroup(l);
      scales_ = upload(who, std::span(scales), memory);
      scaled_ = memory.take<group_arguments>(std::ssize(scales));
    }
    ranges_ = upload(who, parameters().group_ranges(rank), memory);
  }

  //! Returns the layout for the update pass. The group numbers in it and in ranges() index the
  //! array that apply() returns.
  [[nodiscard]] layout const& parameters() const noexcept {
    return regrouped_ ? *regrouped_ : *plain_;
  }
  [[nodiscard]] layout::group_range const* ranges() const noexcept { return ranges_; }

  //! Returns the scaled learning rate and weight decay for each group of parameters(). `groups` has
  //! one entry per group of the original layout. Both arrays are in the context's memory.
  [[nodiscard]] group_arguments const* apply(caller who, Context const& ctx,
                                             group_arguments const* groups) const {
    if (!regrouped_) return groups;
    runtime<Context>::for_each_index(who, ctx, std::ssize(scaled_),
                                     scale_group{scales_, groups, scaled_.data()});
    return scaled_.data();
  }

 private:
  template <class T>
  static T const* upload(caller who, std::span<T const> values, arena& memory) {
    auto* const to = memory.take<T>(std::ssize(values)).data();
    runtime<Context>::copy(who, to, values.data(), values.size_bytes());
    return to;
  }

  SCAPE_COLD std::vector<group_scale> regroup(layout const& l) {
    std::vector<group_scale> scales;
    std::map<std::tuple<int, float, float>, int> numbers;
    std::vector<parameter_span> spans(l.spans().begin(), l.spans().end());
    for (auto& s : spans) {
      auto const [entry, is_new] = numbers.try_emplace({s.group, s.lr_scale, s.decay_scale},
                                                       static_cast<int>(scales.size()));
      if (is_new) scales.push_back({s.group, s.lr_scale, s.decay_scale});
      s.group = entry->second;
      s.lr_scale = s.decay_scale = 1;
    }
    layout_options options;
    options.boundaries.assign(l.boundaries().begin(), l.boundaries().end());
    regrouped_.emplace(l.size(), l.shards(), std::move(spans), options);
    return scales;
  }

  layout const* plain_;
  std::optional<layout> regrouped_;
  group_scale const* scales_ = nullptr;
  std::span<group_arguments> scaled_;
  layout::group_range const* ranges_ = nullptr;
};

}  // namespace scape::detail
