// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Spans with span_input::update on every communicator. Include the backend's hierarchy/ header
//! first. damping.hpp and delay.hpp compare their steps with the plain one that is checked here.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <type_traits>
#include <vector>

#include "support/backends.hpp"
#include "support/damping_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/reference_step.hpp"
#include "support/trained.hpp"

namespace scape::testing::updates {

using damping::step_with, damping::update_layout;

//! Returns a rank's gradients and updates, with NaN in frozen spans. The updates are exact in
//! bfloat16. Those of one element never cancel, so its weight shows whether it was sent.
inline std::vector<float> input_of(layout const& l, int rank, std::int64_t t) {
  auto values = normal_gradient(1, rank, t, l.size());
  for (auto const& span : l.spans()) {
    if (span.input != span_input::update) continue;
    for (auto j = span.offset; j < span.offset + span.length; ++j) {
      auto const size = (65 + small_integer(2, rank, t, j, 63)) / 64;
      values[at(j)] = j % 3 == 0 ? -size : size;
      if (span.policy == span_policy::frozen)
        values[at(j)] = std::numeric_limits<float>::quiet_NaN();
    }
  }
  return values;
}

//! Returns the elements of the spans with this input, end to end.
template <class T>
std::vector<float> elements_with(span_input input, layout const& l, std::vector<T> const& all) {
  std::vector<float> result;
  for (auto const& span : l.spans()) {
    for (auto j = span.offset; span.input == input && j < span.offset + span.length; ++j)
      result.push_back(static_cast<float>(all[at(j)]));
  }
  return result;
}

//! Returns each node's mean input, for nodes of one or two ranks.
inline std::vector<std::vector<float>> node_means(layout const& l, int width, std::int64_t t) {
  return make_vector(l.shards() / width, [&](std::int64_t node) {
    auto const first = static_cast<int>(node) * width;
    auto const a = input_of(l, first, t), b = input_of(l, first + width - 1, t);
    return make_vector(l.size(), [&](auto j) { return (a[at(j)] + b[at(j)]) / 2; });
  });
}

inline step_arguments arguments_at(std::int64_t t) {
  auto arguments = delays::arguments_at(t);
  arguments.weight_decay += 0.0973F;  // With a round number, it could cancel an update.
  return arguments;
}

inline constexpr int steps = 5;

//! With damping, the reference holds only for the spans that take updates. Those runs have a
//! max_norm so low that each rank also clips its own gradient.
template <class Backend, class Ranks>
void check_against_reference(Ranks& ranks, int width, sparse_optimizer_options o,
                             int block_length) {
  auto const l = update_layout(ranks.size(), block_length);
  o.ramp_steps = 0;
  o.format = wire::float32;
  // Without damping, only the mean is clipped: the norm of a rank's gradient is about 34.
  auto const bound = 37 * std::sqrt(static_cast<float>(width)) / static_cast<float>(ranks.size());
  o.max_norm = o.damping > 0 ? 0.01F : bound;
  delays::trainer<Backend, Ranks> r(ranks, l, o);
  reference_step want(true, update_layout(ranks.size() / width), o, r.read());
  want.fused = Backend::cuda || detail::has_fused_multiply_add;
  std::vector<char> sent;
  for (int t = 0; t < steps; ++t) {
    CAPTURE(t);
    auto const before = r.read();
    step_with(r, input_of(l, ranks.rank(), t), arguments_at(t));
    r.deliver();
    auto const now = r.read();
    sent = make_vector(l.size(), [&](auto j) { return char{now[at(j)] != before[at(j)]}; });
    want.step(node_means(l, width, t), sent, arguments_at(t));
    CHECK(same_bits(elements_with(span_input::update, l, now),
                    elements_with(span_input::update, l, want.w)));
    if (o.damping > 0) continue;
    CHECK(r.opt.report().gradient_norm == doctest::Approx(want.norm).epsilon(1e-6));
    CHECK(std::ranges::equal(now, want.w,
                             [](float a, double b) { return std::abs(double{a} - b) < 1e-6; }));
  }
  // In the residual, the updates are far smaller than the gradients, but they get their share.
  auto const count = std::ranges::count(elements_with(span_input::update, l, sent), 1.0F);
  auto const share = o.density * (900 + 701) + 21 + 0.3 * 150;
  CHECK(static_cast<double>(count) == doctest::Approx(share).epsilon(0.2));
  r.opt.synchronize();
}

TEST_CASE_TEMPLATE("spans that take updates have the bits of the serial reference", Backend,
                   COMMUNICATORS) {
  auto const modes = [](auto& ranks, int width) {
    sparse_optimizer_options const all[] = {{.buckets = 3},
                                            {.delay = 1, .damping = 2},
                                            {},
                                            {.lag = 2, .buckets = 4},
                                            {.density = 1},
                                            {.buckets = 3, .delay = 1, .damping = 2},
                                            {.damping = 2},
                                            {.lag = 0}};
    for (int mode = -1; auto const& o : all) {
      if (++mode % 4 != ranks.size() % 4 && Backend::cuda) continue;  // An emulated device is slow.
      CAPTURE(mode);
      CAPTURE(ranks.size());
      check_against_reference<Backend>(ranks, width, o, mode % 4 == 3 ? 8 : 1);
    }
  };
  for (int const size : {1, 2, 3}) Backend::ranks(size, [&](auto& comm) { modes(comm, 1); });
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    modes(nodes, 2);
  });
}

TEST_CASE_TEMPLATE("bfloat16 weights that take updates are the float weights, rounded", Backend,
                   COMMUNICATORS) {
  Backend::ranks(2, []<class C>(C& comm) {
    auto const l = update_layout(2);
    for (int const count : {0, 3}) {
      // At density 1, the gradients' rounding changes no mask.
      sparse_optimizer_options o{.density = 1, .format = wire::float32, .buckets = count};
      delays::trainer<Backend, C> wide(comm, l, o);
      o.master_weights = true;
      delays::trainer<Backend, C, bfloat16> narrow(comm, l, o);
      for (int t = 0; t < 3; ++t) step_with(wide, input_of(l, comm.rank(), t));
      wide.opt.synchronize();
      for (int t = 0; t < 3; ++t) step_with(narrow, input_of(l, comm.rank(), t));
      narrow.opt.synchronize();
      std::vector<bfloat16> const rounded(wide.weights.begin(), wide.weights.end());
      CHECK(same_bits(elements_with(span_input::update, l, narrow.read()),
                      elements_with(span_input::update, l, rounded)));
    }
  });
}

TEST_CASE_TEMPLATE("quantized updates have the threads' bits", Backend, COMMUNICATORS) {
  check_bits<Backend, adamw>(update_layout(3), {.ramp_steps = 2, .max_norm = 1});
  check_bits<Backend, adamw>(update_layout(2, 16), {.ramp_steps = 0, .format = wire::ternary});
}

TEST_CASE_TEMPLATE("an Inf or a NaN in one rank's updates skips the step", Backend, COMMUNICATORS) {
  auto const check = [](auto& ranks) {
    auto const l = update_layout(ranks.size());
    for (int const count : {0, 3}) {
      delays::trainer<Backend, std::remove_reference_t<decltype(ranks)>> r(
          ranks, l, {.ramp_steps = 0, .buckets = count});
      using limits = std::numeric_limits<float>;
      // The last value is finite, but could add up to an Inf, since no clipping applies.
      for (float const value : {limits::quiet_NaN(), 1.0F, -limits::infinity(), limits::max()}) {
        CAPTURE(value);
        auto input = input_of(l, ranks.rank(), r.opt.calls());
        if (ranks.rank() == 1) input.back() = value;
        auto const before = r.read();
        step_with(r, input);
        CHECK(r.opt.report().skipped == (value != 1));
        CHECK(same_bits(r.read(), before) == (value != 1));
        CHECK(std::ranges::all_of(r.read(), [](float w) { return std::abs(w) < 2; }));
      }
      r.opt.synchronize();
    }
  };
  Backend::ranks(2, check);
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    check(nodes);
  });
}

}  // namespace scape::testing::updates
