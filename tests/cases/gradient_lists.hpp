// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Lists of gradients, as the Python package hands them over, on any backend with ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <vector>

#include "support/backends.hpp"
#include "support/bucket_rig.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::gradient_lists {

using buckets::tensor_in;

template <class Backend>
using rig = optimizer_rig<Backend, adamw>;

//! More tensors than one launch takes, at all alignments. Some are empty or frozen, and tensor 150
//! has `longest` elements.
inline layout many_tensors(int ranks, int count, std::int64_t longest) {
  std::vector<parameter_span> spans;
  std::int64_t n = 0;
  for (int t = 0; t < count; ++t) {
    auto const length = t == 150 ? longest : t % 5 == 0 ? 48 : t % 19;
    spans.push_back({.name = std::to_string(t),
                     .offset = n,
                     .length = length,
                     .policy = t % 50 == 7 ? span_policy::frozen : span_policy::sparse,
                     .group = t});
    n += length;
  }
  return {n, ranks, spans};
}

auto step_of(auto& r) { return detail::internals::step_of(r.optimizer, "test", r.ctx).tensors(); }

template <class T>
void add_list(auto& r, std::span<T const> flat, std::span<std::size_t const> tensors, bool last) {
  std::vector<detail::tensor_gradient<T>> list;
  for (auto const t : tensors)
    list.push_back({static_cast<std::int64_t>(t), tensor_in(r.optimizer.parameters(), t, flat)});
  step_of(r).add(std::span<detail::tensor_gradient<T> const>(list), last);
}

//! The state after three steps of two micro-batches. Some tensors are clipped, and one is dropped.
template <class Backend, class T>
std::string trained(auto& comm, layout const& l, sparse_optimizer_options const& o, bool in_lists) {
  rig<Backend> r(comm, l, o);
  for (int t = 0; t < 6; ++t) {
    auto exact = normal_gradient(4, comm.rank(), t, l.size());
    if (t == 2) tensor_in(l, 200, std::span(exact))[3] = std::numeric_limits<float>::infinity();
    typename Backend::template vector<T> gradient(exact.size());
    std::ranges::transform(exact, gradient.begin(), [](float x) { return static_cast<T>(x); });
    std::span<T const> const flat(gradient.data(), gradient.size());
    bool const last = t % 2 == 1;
    auto const order = last ? buckets::backwards(l) : buckets::shuffled(l, t + comm.rank());
    if (!in_lists) {
      buckets::add_tensors(r.optimizer, r.ctx, gradient, buckets::backwards(l), last);
    } else if (t == 3) {
      add_list(r, flat, order, true);
    } else {
      add_list(r, flat, std::span(order).first(140), false);
      if (last) step_of(r).complete_from(static_cast<std::int64_t>(order[139]));
      add_list(r, flat, std::span(order).subspan(140), false);
    }
    if (last) r.optimizer.finish_step(r.ctx, r.weights);
    CHECK((r.optimizer.report(r.ctx).skipped_steps == 1) == (t >= 3));
  }
  return r.saved() + std::to_string(hash_of<float>(r.current_weights()));
}

template <class Backend, class T>
void check_lists(int ranks, std::int64_t longest, sparse_optimizer_options const& o) {
  if (!Backend::has_ranks(ranks)) return;
  auto const l = many_tensors(ranks, 300, longest);
  std::vector<std::string> want(at(ranks));
  thread_backend::ranks(ranks, [&](auto& comm) {
    want[at(comm.rank())] = trained<thread_backend, T>(comm, l, o, false);
  });
  Backend::ranks(ranks, [&](auto& comm) {
    bool const same = trained<Backend, T>(comm, l, o, true) == want[at(comm.rank())];
    CHECK(same);
  });
}

TEST_CASE_TEMPLATE("a list of gradients gives the bits of one call for each", Backend,
                   COMMUNICATORS) {
  sparse_optimizer_options o{.ramp_steps = 0, .max_norm = 2, .buckets = 5};
  check_lists<Backend, float>(1, 140'000, o);  // several thread blocks sum its norm
  o.offload_residual = true;
  check_lists<Backend, float16>(2, 3000, o);
  o.residual_format = wire::bfloat16;
  check_lists<Backend, bfloat16>(2, 3000, o);
}

TEST_CASE_TEMPLATE("a wrong list of gradients is refused before anything is added", Backend,
                   COMMUNICATORS) {
  auto const l = many_tensors(1, 20, 0);
  Backend::ranks(1, [&](auto& comm) {
    rig<Backend> r(comm, l, {.ramp_steps = 0, .buckets = 2});
    std::span<float const> const flat(r.weights.data(), r.weights.size());
    auto const add = [&](std::vector<std::size_t> const& list) { add_list(r, flat, list, false); };
    CHECK_THROWS_WITH_AS(add({1, 2, 1}), doctest::Contains("'1' is listed twice"), argument_error);
    CHECK_THROWS_AS(step_of(r).complete_from(21), argument_error);
    CHECK_THROWS_AS(step_of(r).complete_from(-1), argument_error);
    step_of(r).complete_from(20);
    step_of(r).complete_from(18);
    step_of(r).complete_from(19);
    CHECK_THROWS_WITH_AS(add({1, 18}), doctest::Contains("'18' has had its last"), argument_error);
    r.optimizer.finish_step(r.ctx, r.weights);
    auto const state = r.state();
    CHECK(std::ranges::count(state.residual, 0.0F) == l.size());
    CHECK(std::ranges::count(state.m, 0.0F) == l.size());
  });
}

}  // namespace scape::testing::gradient_lists
