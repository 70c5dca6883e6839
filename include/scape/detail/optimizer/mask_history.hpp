// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Implements options.statistics: the overlap of consecutive masks, and the residual's norm.

#include <bit>
#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

struct shift_mask_word {
  step_state const* state;
  mask_word const* current;
  mask_word* last;
  mask_word* previous;  //!< Receives the old value of `last`.
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const {
    if (state->skipped) return;
    previous[w] = last[w];
    last[w] = current[w];
  }
};

//! Copies of the last two masks, for options.statistics. The ring of
//! lagged_mask_allgather reuses a mask's slot before the step ends.
template <class Context>
class mask_history {
 public:
  static void add_storage(workspace_size& size, layout const& l, step_config const& config) {
    size.add<mask_word>(config.options.statistics ? 2 * l.mask_words() : 0);
  }
  mask_history(layout const& l, step_config const& config, arena& memory)
      : storage_(memory.take<mask_word>(config.options.statistics ? 2 * l.mask_words() : 0)),
        words_(storage_.empty() ? 0 : at(l.mask_words())) {}

  void clear(caller who) const { runtime<Context>::clear(who, std::as_writable_bytes(storage_)); }
  void push(caller who, Context const& ctx, step_state const* state, mask_word const* mask) const {
    if (words_ == 0) return;
    runtime<Context>::for_each_index(
        who, ctx, std::ssize(storage_) / 2,
        shift_mask_word{state, mask, storage_.data(), storage_.data() + words_});
  }

  //! Fills mask_overlap and residual_norm. Needs options.statistics, and the step to be complete.
  void measure(caller who, residual_pointer residual, std::int64_t n, step_report& report) const {
    auto const masks = on_host(who, storage_);
    std::int64_t both = 0;
    for (std::size_t w = 0; w < words_; ++w) both += std::popcount(masks[w] & masks[words_ + w]);
    auto const all = count_bits({masks.data(), words_});
    report.mask_overlap = all == 0 ? 0 : static_cast<double>(both) / static_cast<double>(all);
    double square = 0;
    residual.visit([&](auto* values) {
      for (auto const value : on_host(who, std::span(values, at(n)))) {
        double const e = static_cast<float>(value);
        square += e * e;
      }
    });
    report.residual_norm = std::sqrt(square);
  }

 private:
  template <class T>
  static auto on_host([[maybe_unused]] caller who, std::span<T> values) {
    if constexpr (std::same_as<Context, host_context>) {
      return values;
    } else {
      std::vector<T> copy(values.size());
      runtime<Context>::copy(who, copy.data(), values.data(), values.size_bytes());
      return copy;
    }
  }

  std::span<mask_word> storage_;
  std::size_t words_;
};

}  // namespace scape::detail
