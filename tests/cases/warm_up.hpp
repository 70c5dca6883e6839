// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The short sparsity warm-up of a damped run on every communicator: damping's fade, and the memory
//! of the dense steps. Include the backend's hierarchy/ header first.

#include <cstddef>
#include <cstdint>
#include <utility>

#include <doctest/doctest.h>

#include "cases/boost.hpp"
#include "cases/message_memory.hpp"

namespace scape::testing::damping {

TEST_CASE_TEMPLATE("a warm-up with a skipped step and a resume equals its serial reference",
                   Backend, COMMUNICATORS) {
  constexpr std::int64_t length = Backend::cuda ? 18 : 64, resumed_step = 11, steps = length + 3;
  Backend::ranks(2, [&](auto& comm) {
    auto o = settings_of(recipe_name::recommended).options;
    o.ramp_steps = length;
    o.buckets = 3;
    check_boosted_steps<Backend>(comm, 1, o, resumed_step, steps);
  });
  if (Backend::cuda) return;  // An emulated device is slow, and the other modes add no kernel.
  Backend::ranks(3, [&](auto& comm) {
    check_boosted_steps<Backend>(comm, 1, {.ramp_steps = 100}, resumed_step + 1, steps);
    check_boosted_steps<Backend>(comm, 1, {.ramp_steps = 21, .buckets = 7, .overlap_forward = true},
                                 resumed_step, 24);
  });
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    check_boosted_steps<Backend>(nodes, 2, {.ramp_steps = 21, .buckets = 2, .delay = 1},
                                 resumed_step, 24);
  });
}

TEST_CASE_TEMPLATE("adopt() fades damping in, and never out", Backend, COMMUNICATORS) {
  Backend::ranks(1, []<class C>(C& comm) {
    auto const l = boost_layout(1);
    damping_rig<Backend, C> rig(comm, l, 2);
    serial_damping serial;
    serial.add_part<Backend>(l, {{0, l.size()}}, 1, 2);
    auto const x = sharp_gradient(l, 9, 0);
    for (auto const& [step, latest] : {std::pair(41, 41), std::pair(1, 41), std::pair(60, 60)}) {
      rig.learn(sharp_gradient(l, 0, step), 1, step, 64);
      serial.observe(l, step, 1);
      serial.refresh();
      serial.adopt(latest, 64);
      CHECK(same_bits(rig.damped(x), serial.damped(x)));
    }
  });
}

//! Returns the sizes of a warm-up that may allocate `most_bytes`.
template <class C>
detail::warm_up_sizes<C> warm_up_within(detail::optimizer_state<C> const& s,
                                        std::size_t most_bytes) {
  return {s, s.config, s.intake->sizes, most_bytes};
}

//! A large model's warm-up begins one bucket at a time. Here a small model gets as little memory.
template <class Backend, class Ranks>
void check_warm_up_in_pieces(Ranks& ranks, sparse_optimizer_options o) {
  CAPTURE(o.buckets);
  o.ramp_steps = 5;
  o.damping = 2;
  auto const l = end_to_end({{.length = 20'000, .columns = 100}}, ranks.size());
  delays::trainer<Backend, Ranks> roomy(ranks, l, o), tight(ranks, l, o);
  auto& s = detail::internals::part_state(tight.opt);
  REQUIRE(s.intake->warm_up.first_whole == 0);
  s.intake->warm_up = warm_up_within(s, s.intake->warm_up.bytes * 3 / 4);
  REQUIRE(s.intake->warm_up.first_whole > 0);
  for (auto* const r : {&roomy, &tight}) {
    for (int t = 0; t < 7; ++t) {
      r->step(r->read(), /*nan_rank=*/t == 3 ? 0 : -1);
      CHECK(detail::internals::part_state(r->opt).extra.bytes().empty() == (t >= 4));
    }
    r->deliver();
    r->opt.synchronize();
  }
  CHECK(same_bits(tight.read(), roomy.read()));
  CHECK(same_bits(tight.saved(), roomy.saved()));
}

TEST_CASE_TEMPLATE("a warm-up gives the same bits in less memory, and frees it", Backend,
                   COMMUNICATORS) {
  Backend::ranks(2, [](auto& comm) {
    check_warm_up_in_pieces<Backend>(comm, {.max_norm = 1, .buckets = 3, .delay = 1});
  });
  if (Backend::cuda) return;  // An emulated device is slow.
  Backend::ranks(3, [](auto& comm) {
    check_warm_up_in_pieces<Backend>(comm, {.max_norm = 1, .lag = 2, .buckets = 4});
    check_warm_up_in_pieces<Backend>(comm, {.offload_residual = true,
                                            .buckets = 3,
                                            .residual_format = wire::bfloat16,
                                            .overlap_forward = true});
  });
  Backend::ranks(4, [](auto& job) {
    auto nodes = split(job, 2);
    check_warm_up_in_pieces<Backend>(nodes, {.max_norm = 1, .buckets = 3, .delay = 1});
  });
}

TEST_CASE_TEMPLATE("the warm-up of Llama-3-8B on 16 ranks adds at most 0.3 bytes per parameter",
                   Backend, COMMUNICATORS) {
  using C = typename Backend::communicator;
  using optimizer = sparse_optimizer<adamw, C>;
  auto const l = message_memory::llama_3_8b(16);
  for (int const count : {8, 16, 64}) {
    auto o = settings_of(recipe_name::recommended).options;
    o.buckets = count;
    auto const config = detail::config_of<adamw>("test", l, o);
    detail::optimizer_shape const shape(l, o, {});
    detail::warm_up_sizes<C> const sizes(shape, config, {shape, config},
                                         detail::warm_up_sizes<C>::allowance(shape));
    auto const added = static_cast<double>(sizes.bytes) / static_cast<double>(l.size());
    CHECK(added <= 0.3);
    CHECK(sizes.first_whole <= (Backend::cuda ? 60 : 40));
    auto const afterwards = message_memory::per_parameter<optimizer>(l, o);
    o.ramp_steps = 0;
    CHECK(afterwards == message_memory::per_parameter<optimizer>(l, o));
  }
}

}  // namespace scape::testing::damping
