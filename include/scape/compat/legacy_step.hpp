// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The work that c2d1980's options add to a step of sparse_optimizer. None of it runs by default.

#include <bit>
#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/host/runtime.hpp>
#include <scape/detail/mask/mask_ranges.hpp>
#include <scape/detail/update/step_state.hpp>
#include <scape/optim/options.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Clips by the ranks' root mean square norm. On entry state->nonfinite holds the sum of their
//! squared norms, which is finite exactly if all gradients are.
struct clip_mean_square {
  step_state* state;
  double const* own_square;
  double most;
  int ranks;
  bool skip_nonfinite;
  SCAPE_HOST_DEVICE void operator()() const {
    auto& s = *state;
    auto const divisor = static_cast<double>(s.divisor);
    bool const finite = is_finite(s.nonfinite);
    auto const norm = std::sqrt(s.nonfinite / ranks) / divisor;
    s.own_norm = std::sqrt(*own_square) / divisor;
    s.own_clip = static_cast<float>(finite && norm > most ? most / norm : 1.0);
    s.nonfinite = finite || !skip_nonfinite ? 0 : 1;
  }
};

//! unmasked_moment::decay, after the update, which has set the age of all sent coordinates to 0.
struct decay_unsent_moment {
  step_state const* state;
  std::uint16_t const* age;
  float* m;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const {
    if (!state->skipped && age[i] != 0) m[i] *= state->scalars.beta1;
  }
};

struct shift_mask_word {
  step_state const* state;
  mask_word const* current;
  mask_word* last;
  mask_word* previous;  //!< may be null
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const {
    if (state->skipped) return;
    if (previous != nullptr) previous[w] = last[w];
    last[w] = current[w];
  }
};

//! Copies of the last two masks, for last_mask() and options.statistics. The ring of
//! lagged_mask_allgather reuses a mask's slot before the step ends.
template <class Context>
class mask_history {
 public:
  [[nodiscard]] static std::int64_t storage_words(layout const& l,
                                                  sparse_optimizer_options const& o) {
    return l.mask_words() * (o.statistics ? 2 : o.legacy_recipe ? 1 : 0);
  }
  mask_history(layout const& l, sparse_optimizer_options const& o, arena& memory)
      : storage_(memory.take<mask_word>(storage_words(l, o))),
        words_(storage_.empty() ? 0 : static_cast<std::size_t>(l.mask_words())) {}

  [[nodiscard]] std::span<mask_word> last() const noexcept { return storage_.first(words_); }
  void clear(caller who) const { runtime<Context>::clear(who, std::as_writable_bytes(storage_)); }
  void push(caller who, Context const& ctx, step_state const* state, mask_word const* mask) const {
    if (words_ == 0) return;
    auto* const previous = storage_.size() > words_ ? storage_.data() + words_ : nullptr;
    runtime<Context>::for_each_index(who, ctx, std::ssize(last()),
                                     shift_mask_word{state, mask, storage_.data(), previous});
  }

  //! Fills mask_overlap and residual_norm. Needs options.statistics, and the step to be complete.
  void measure(caller who, std::span<float> residual, step_report& report) const {
    auto const masks = on_host(who, storage_);
    std::int64_t both = 0;
    for (std::size_t w = 0; w < words_; ++w) both += std::popcount(masks[w] & masks[words_ + w]);
    auto const all = count_bits({masks.data(), words_});
    report.mask_overlap = all == 0 ? 0 : static_cast<double>(both) / static_cast<double>(all);
    double square = 0;
    for (auto const e : on_host(who, residual)) square += double{e} * double{e};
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
