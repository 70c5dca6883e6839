// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's optimizer with the memory it needs, on any backend, and what can be compared of it.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <sstream>
#include <string>
#include <type_traits>
#include <vector>

#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "rank_data.hpp"

namespace scape::testing {

//! The state of an optimizer and its weights.
struct optimizer_state {
  std::vector<float> weights, residual, m, v;
  std::vector<std::uint16_t> age;
  std::int64_t steps = 0, skipped = 0;

  friend bool operator==(optimizer_state const& a, optimizer_state const& b) {
    return same_bits(a.weights, b.weights) && same_bits(a.residual, b.residual) &&
           same_bits(a.m, b.m) && same_bits(a.v, b.v) && a.age == b.age && a.steps == b.steps &&
           a.skipped == b.skipped;
  }
};

//! Memory is full of rubbish at first, and scratch memory before every step; every step is waited
//! for.
template <class Backend, class Rule, class Comm = typename Backend::communicator>
struct optimizer_rig {
  using optimizer_type = sparse_optimizer<Rule, Comm>;
  using runtime = detail::runtime<typename Backend::context>;

  typename Backend::buffer storage, scratch;
  typename Backend::host_side_buffer residual;
  typename Backend::place place;
  typename Backend::context ctx;
  optimizer_type optimizer;
  typename Backend::template vector<float> weights;

  optimizer_rig(Comm& comm, layout const& l, sparse_optimizer_options const& options)
      : storage(optimizer_type::storage_bytes(l, options)),
        scratch(optimizer_type::scratch_bytes(l, options)),
        residual(options.offload_residual ? optimizer_type::residual_bytes(l) : 0),
        ctx(place.with(scratch.bytes())),
        optimizer(comm, l, options, spoiled(storage.bytes()), spoiled(residual.bytes())) {
    set_weights(initial_weights(l.size()));
  }

  static std::span<std::byte> spoiled(std::span<std::byte> bytes) {
    std::vector<std::byte> const rubbish(bytes.size(), std::byte{0xcb});
    runtime::copy("optimizer_rig", bytes.data(), rubbish.data(), rubbish.size());
    return bytes;
  }

  template <class Gradient>
  step_report step(std::vector<Gradient> const& gradient, step_arguments arguments = {}) {
    std::vector<group_arguments> const same(
        static_cast<std::size_t>(optimizer.parameters().parameter_groups()),
        {arguments.lr, arguments.weight_decay});
    if (arguments.groups.empty()) arguments.groups = same;
    typename Backend::template vector<Gradient> const reachable(gradient.begin(), gradient.end());
    spoiled(scratch.bytes());
    optimizer.step(ctx, weights, reachable, arguments);
    return optimizer.report(ctx);
  }

  [[nodiscard]] std::string saved() {
    std::ostringstream out;
    optimizer.save(ctx, out);
    return out.str();
  }
  void load(std::string const& text) {
    std::istringstream in(text);
    optimizer.load(ctx, in);
  }

  //! Without those skipped.
  [[nodiscard]] std::int64_t steps() {
    return optimizer.calls() - optimizer.report(ctx).skipped_steps;
  }
  [[nodiscard]] std::vector<float> current_weights() const {
    return {weights.begin(), weights.end()};
  }
  void set_weights(std::vector<float> const& values) {
    weights.assign(values.begin(), values.end());
  }

  [[nodiscard]] optimizer_state state() {
    auto const skipped = optimizer.report(ctx).skipped_steps;  // waits for the rest
    return {current_weights(),
            residual_as_floats(),
            to_host(optimizer.first_moment()),
            to_host(optimizer.second_moment()),
            to_host(optimizer.ages()),
            optimizer.calls() - skipped,
            skipped};
  }

  [[nodiscard]] std::vector<float> residual_as_floats() {
    if (detail::internals::of(optimizer).arrays.residual.is_float)
      return to_host(optimizer.residual());
    std::vector<float> result;
    for (auto const e : to_host(optimizer.template residual<bfloat16>()))
      result.push_back(static_cast<float>(e));
    return result;
  }

 private:
  template <class T>
  static std::vector<std::remove_const_t<T>> to_host(std::span<T> values) {
    std::vector<std::remove_const_t<T>> result(values.size());
    runtime::copy("optimizer_rig", result.data(), values.data(), values.size_bytes());
    return result;
  }
};

//! For exact sums: what is accumulated is a small integer times a power of two.
inline sparse_optimizer_options exact_options(double density) {
  sparse_optimizer_options o;
  o.density = density;
  o.ramp_steps = 0;
  o.beta1 = 0.5F;
  o.beta2 = 0.75F;
  return o;
}

}  // namespace scape::testing
