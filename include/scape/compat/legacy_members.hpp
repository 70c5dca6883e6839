// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The members that sparse_optimizer keeps for programs written against c2d1980.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/agreement.hpp>
#include <scape/config.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/moment_state.hpp>
#include <scape/optim/options.hpp>

namespace scape::detail {

//! A base class and friend of Optimizer.
template <class Optimizer, class Context>
class legacy_members {
  static constexpr bool on_host = std::same_as<Context, host_context>;

 public:
  //! Bytes of pinned host memory for the residual; 0 unless it is offloaded.
  SCAPE_DEPRECATED("use residual_bytes(layout)")
  [[nodiscard]] static std::size_t pinned_bytes(layout const& l,
                                                sparse_optimizer_options const& o) {
    return o.offload_residual ? Optimizer::residual_bytes(l) : 0;
  }

  //! Steps taken and steps skipped. The forms with a context synchronize.
  SCAPE_DEPRECATED("use calls() - report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t steps() const noexcept requires on_host {
    return self().state_->steps;
  }
  SCAPE_DEPRECATED("use report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t skipped_steps() const noexcept requires on_host {
    return self().state_->skipped_steps;
  }
  SCAPE_DEPRECATED("use calls() - report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t steps(Context const& ctx) { return self().state(ctx).steps; }
  SCAPE_DEPRECATED("use report(ctx).skipped_steps")
  [[nodiscard]] std::int64_t skipped_steps(Context const& ctx) {
    return self().state(ctx).skipped_steps;
  }

  //! Moments and ages of this rank's shard, in the context's memory.
  SCAPE_DEPRECATED("use first_moment(), second_moment() and ages()")
  [[nodiscard]] moment_state moments() const noexcept {
    return {self().m_, self().v_, self().age_};
  }

  //! The global mask of the last step taken, in the context's memory; all zeros before the first
  //! step and after load(). Throws argument_error without options.statistics or legacy_recipe.
  [[nodiscard]] std::span<mask_word const> last_mask() const {
    auto const& o = self().options_;
    expect(o.statistics || o.legacy_recipe, self().who("sparse_optimizer::last_mask"),
           "the last mask is not kept; set options.statistics");
    return self().history_.last();
  }

  //! Waits for the context's work, also after a failure, and copies the residual into n floats of
  //! host memory. Throws argument_error for another length or during a graph capture.
  SCAPE_DEPRECATED("use synchronize(ctx) and residual()")
  void copy_residual(Context const& ctx, std::span<float> out) {
    auto const op = self().who("sparse_optimizer::copy_residual");
    expect_equal(op, "the length of the output", std::ssize(out), self().parameters().size());
    runtime<Context>::drain(op, ctx, *self().comm_);
    runtime<Context>::copy(op, out.data(), self().residual().data(), out.size_bytes());
  }

 protected:
  //! options.check_agreement, which the constructor refuses on streams.
  void check_agreement([[maybe_unused]] caller op, [[maybe_unused]] Context const& ctx,
                       [[maybe_unused]] std::span<std::byte const> weights) {
    if constexpr (on_host) {
      auto& s = self();
      s.schedule_.plan(s.call_, s.plan_);
      agreement own{.operation = op.operation,
                    .element = wire_name(s.options_.format),
                    .n = s.layout_.size(),
                    .shards = s.layout_.shards(),
                    .k = s.plan_.total(),
                    .step = s.call_,
                    .layout = s.layout_.fingerprint()};
      s.synchronize(ctx);  // marks the optimizer as failed if a mask is lost
      if (s.call_ >= std::max(s.options_.lag, 1))
        own.mask = scape::hash_of(s.masks_.wait(ctx, s.call_));
      if (!s.started_) own.weights = scape::hash_of(weights);
      scape::expect_agreement(ctx, *s.comm_, own);
    }
  }

 private:
  friend Optimizer;
  legacy_members() = default;

  [[nodiscard]] Optimizer& self() noexcept { return static_cast<Optimizer&>(*this); }
  [[nodiscard]] Optimizer const& self() const noexcept {
    return static_cast<Optimizer const&>(*this);
  }
};

}  // namespace scape::detail
