// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The scores by which an optimizer's top-k selects coordinates.

#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/arithmetic/staleness.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/base/tensor_view.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

template <class F>
concept stages_words = requires(F const& f, std::int64_t first) {
  f.for_word(first);
};

//! Computes a coordinate's top-k score. `unsent(i)` returns the owner's error-feedback residual.
template <class Rule, class E>
struct coordinate_score {
  //! Makes the host's top-k share its selection code among score types: see
  //! host/partitioned_topk_mask.hpp.
  static constexpr bool shares_selection = true;
  static_assert(!(bounded_rule<Rule> && Rule::scores_before_send),
                "bounds_staleness needs the ages after sending: set scores_before_send to false");

  rule_scalars const* scalars;
  float const* m;
  std::uint16_t const* age;
  E unsent;
  std::int32_t overdue = largest_age + 1;

  [[nodiscard]] coordinate_score for_group(std::int64_t k, std::int64_t length) const noexcept {
    auto result = *this;
    result.overdue = overdue_age(k, length);
    return result;
  }
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const {
    auto const value = Rule::score(*scalars, m[i], unsent(i), static_cast<float>(age[i]));
    return bounded_rule<Rule> ? overdue_first(value, age[i], overdue) : value;
  }
  //! Returns an equivalent score function for the 64 elements from `first` on. It reads a
  //! contiguous copy of their residuals or gradients. See topk::for_word().
  [[nodiscard]] auto for_word(std::int64_t first) const noexcept requires stages_words<E> {
    using staged = coordinate_score<Rule, decltype(unsent.for_word(first))>;
    return staged{scalars, m, age, unsent.for_word(first), overdue};
  }
  void prefetch(std::int64_t i) const noexcept {
    prefetch_word(m + i);
    prefetch_word(age + i);
    if constexpr (requires { unsent.residual; }) prefetch_word(unsent.residual + i);
  }
};

//! Reads the residual as it is stored. `accumulated`, below, also adds the current gradient.
template <class T>
struct kept {
  T const* residual;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const {
    return static_cast<float>(residual[i]);
  }
};
//! A copy of the elements that one mask word covers, accessed by their original indices.
template <class T>
struct word_copy {
  std::int64_t first;
  T values[mask_word_bits];
  SCAPE_HOST_DEVICE T operator[](std::int64_t i) const noexcept { return values[i - first]; }
};
template <class Gradient>
struct accumulated {
  float const* residual;
  Gradient gradient;
  step_state const* state;
  SCAPE_HOST_DEVICE float operator()(std::int64_t i) const {
    return state->skipped ? residual[i]
                          : fmadd(state->coefficient, static_cast<float>(gradient[i]), residual[i]);
  }
  [[nodiscard]] auto for_word(std::int64_t first) const noexcept requires is_tensor_view<Gradient> {
    accumulated<word_copy<pointee<Gradient>>> staged{residual, {first, {}}, state};
    copy_window(gradient + first, mask_word_bits, staged.gradient.values);
    return staged;
  }
};

//! to = from if `first`, else to |= from.
struct add_bits {
  mask_word const* from;
  mask_word* to;
  bool first;
  SCAPE_HOST_DEVICE void operator()(std::int64_t w) const { to[w] = from[w] | (first ? 0 : to[w]); }
};

}  // namespace scape::detail
