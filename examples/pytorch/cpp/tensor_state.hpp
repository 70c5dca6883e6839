// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Per-tensor state that matches torch.optim: betas, epsilon and a step count. Steps in which a
//! tensor has no gradient are not counted.

#include <cstdint>
#include <new>
#include <string_view>

#include <scape/config.hpp>
#include <scape/update_rule.hpp>
#include <scape/wire.hpp>

namespace scape::pytorch {

//! One tensor's hyperparameters, which Python writes before each update.
struct tensor_settings {
  float beta1;
  float beta2;
  float epsilon;
  float has_gradient;  //!< 1 if any rank has a gradient for the tensor, and otherwise 0
};

//! Writes to `intact` whether all messages so far have passed their checksums. `failure` is the
//! communicator's flag for a mismatch, or null if it uses no checksums.
struct read_failure {
  int const* failure;
  bool* intact;

  SCAPE_HOST_DEVICE void operator()(std::int64_t) const {
    *intact = failure == nullptr || *failure == 0;
  }
};

//! Advances the step count of tensor i, unless the step is skipped or the tensor has no gradient,
//! and updates its betas, epsilon and bias correction. The arrays must initially be zeroed.
struct advance_tensor {
  tensor_settings const* settings;
  double const* nonfinite;
  std::int64_t* steps;
  rule_scalars* scalars;
  int const* failure;  //!< The communicator's flag for a checksum mismatch, or null.
  bool damped;
  bool* paused;  //!< Set for each tensor that has no gradient, and so gets no weight decay.

  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const {
    auto const wanted = settings[i];
    auto& now = scalars[i];
    if (now.beta1 != wanted.beta1 || now.beta2 != wanted.beta2 || now.epsilon != wanted.epsilon) {
      // Construct in place, because a temporary would take 4 KB of every CUDA thread's stack.
      new (&now) rule_scalars(wanted.beta1, wanted.beta2, wanted.epsilon, damped);
    }
    paused[i] = wanted.has_gradient == 0;
    bool const is_taken = *nonfinite == 0 && (failure == nullptr || *failure == 0);
    if (is_taken && wanted.has_gradient != 0) ++steps[i];
    now.correct(steps[i] > 0 ? steps[i] : 1);
  }
};

SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE float finite_or(float x, float other) noexcept {
  return select(detail::magnitude_bits(x) < detail::infinity_bits, x, other);
}

//! Adapts the update rule R to a caller that does not count steps without a gradient in the
//! staleness, so that tau can be 0. The value u is then only the quantization error of earlier
//! steps. It is added to the first moment, and the weight stays unchanged. The second moment is
//! raised to match, or a coordinate that was always quantized to 0 would later move by m / epsilon.
//! The adapter also drops a non-finite u, and restarts a non-finite moment as lost_shard.hpp does.
//! Only corrupt memory causes those, but the weight update would spread them to all ranks.
template <class R>
struct pausable {
  static constexpr std::string_view name = R::name;
  static constexpr bool keeps_second_moment = R::keeps_second_moment;
  static constexpr bool scores_before_send = R::scores_before_send;
  static constexpr bool bounds_staleness = R::bounds_staleness;

  //! detail::averaged_updates calls it too.
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float sanitized(float u) noexcept {
    return finite_or(u, 0.0F);
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static void update(rule_scalars const& c,
                                                           group_arguments const& group, float u,
                                                           float tau, float& m, float& v,
                                                           float& w) noexcept {
    u = sanitized(u);
    m = finite_or(m, 0.0F);
    if constexpr (keeps_second_moment) v = finite_or(v, detail::bit_cast<float>(0x8000'0000U));
    auto const old_m = m, old_w = w;
    [[maybe_unused]] auto const old_v = keeps_second_moment ? v : 0.0F;
    R::update(c, group, u, tau, m, v, w);
    m = select(tau == 0, old_m + u, m);
    if constexpr (keeps_second_moment) {
      auto const g = u * c.inverse_one_minus_beta1, least = (1 - c.beta2) * g * g;
      v = select(tau == 0, select(old_v < least, least, old_v), v);
    }
    w = select(tau == 0, old_w, w);
  }
  SCAPE_HOST_DEVICE SCAPE_ALWAYS_INLINE static float score(rule_scalars const& c, float m, float e,
                                                           float age) noexcept {
    return R::score(c, m, e, age);
  }
};

}  // namespace scape::pytorch
