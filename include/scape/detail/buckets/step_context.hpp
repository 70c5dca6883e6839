// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the parts of a step with buckets share.

#include <cstddef>
#include <cstdint>
#include <string>

#include <scape/detail/optimizer/state.hpp>
#include <scape/detail/update/accumulate.hpp>

namespace scape::detail {

inline parameter_span const& expect_tensor(caller op, layout const& model, std::int64_t tensor) {
  expect(tensor >= 0 && tensor < std::ssize(model.spans()), op, [&] {
    return "tensor " + std::to_string(tensor) + " is not one of the layout's " +
           std::to_string(model.spans().size());
  });
  return model.spans()[static_cast<std::size_t>(tensor)];
}

template <communicator C>
class step_context {
 public:
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  //! Throws argument_error if the optimizer has no buckets.
  step_context(caller op, optimizer_state<C>& s, context_type const& ctx)
      : op_(op), s_(s), set_(s.expect_buckets(op)), ctx_(ctx) {}

 protected:
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  static context_type without_scratch(context_type ctx) noexcept {
    ctx.scratch = {};
    return ctx;
  }
  [[nodiscard]] sparse_optimizer_options const& options() const { return s_.config.options; }
  [[nodiscard]] step_state* state() const noexcept { return s_.arrays.state; }
  [[nodiscard]] int rank() const noexcept { return s_.comm->rank(); }
  [[nodiscard]] int ranks() const noexcept { return s_.comm->size(); }
  [[nodiscard]] int noise_rank() const noexcept { return s_.where.part.file_of(rank()); }
  [[nodiscard]] rounding_noise noise(int draw, std::int64_t first) const noexcept {
    return {state(), noise_rank(), draw, first};
  }
  void change_ages(context_type const& work, bucket<C> const& b, int by, bool const* skip) const {
    for (auto const& run : b.trained) {
      runtime::for_each_index(op_, work, run.size(),
                              change_age{s_.arrays.age.data() + run.begin, by}, skip);
    }
  }

  caller op_;
  optimizer_state<C>& s_;
  bucket_set<C>& set_;
  context_type const& ctx_;
};

//! For rounding_noise::draw. A tensor's gradients count from 0.
inline constexpr int draw_of_node = -1, draw_of_skip = -2;

}  // namespace scape::detail
