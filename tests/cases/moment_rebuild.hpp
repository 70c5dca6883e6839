// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The standalone single_buffer_moment_rebuild against serial loops, on every backend.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include "support/collective_rig.hpp"
#include "support/raises.hpp"
#include "support/rebuild_rig.hpp"

namespace scape::testing {

TEST_CASE_TEMPLATE("the rebuild applies the rule under the mask and ages the rest", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(1, rebuild_rig<Backend>::problem(), [](auto& r) {
    rebuild_rig<Backend> s{r};
    s.state.v = {};
    rebuild_schedule<typename Backend::context> schedule(
        r.p.l, 1, {.beta1 = 0.8F, .ranks = 4, .steps_taken = 2});
    rule_scalars scalars(0.8F, 0.95F, 1e-8F);
    floats m(s.n), weights(s.n, 1);
    std::vector<std::uint16_t> age(s.n);
    for (int step = 0; step < 4; ++step) {
      auto const p = s.problem(static_cast<unsigned>(step));
      std::ranges::copy(p.mask, r.mask.begin());
      auto const sums = r.upload(p.packed_part(p.packed(p.input(0, step)), 1));
      std::vector<group_arguments> const groups = {{0.01F * static_cast<float>(step + 1), 0.1F},
                                                   {0.5F, 0}};
      schedule.set_groups(s.ctx, groups);
      auto updated = sums, expected = sums;
      bool const in_place = step < 2;
      r.run(step % 2 == 1, [&] {
        in_place ? single_buffer_moment_rebuild<adams>(s.ctx, schedule, s.mask, sums, s.state, {},
                                                       s.weights)
                 : single_buffer_moment_rebuild<adams>(s.ctx, schedule, s.mask, sums, s.state, {},
                                                       s.weights, updated);
      });

      scalars.correct(step + 3);
      for (std::size_t i = 0; i < s.n; ++i) {
        if (p.frozen[s.first + i] == 0) ++age[i];
      }
      for (std::size_t k = 0; auto const element : p.packed_part(p.selected, 1)) {
        auto const i = element - s.first;
        float unused = 0, weight = weights[i];
        adams::update(scalars, groups[element < 1300 ? 0 : 1], sums[k] / 4, age[i], m[i], unused,
                      weight);
        (in_place ? weights[i] : expected[k]) = weight;
        age[i] = 0;
        ++k;
      }
      CHECK(same_bits(s.age, age));
      CHECK(same_bits(s.m, m));
      CHECK(same_bits(s.weights, weights));
      CHECK(same_bits(updated, expected));
    }
  });
}

TEST_CASE_TEMPLATE("the rebuild refuses wrong arguments and changes nothing", Backend,
                   COMMUNICATORS) {
  using schedule_type = rebuild_schedule<typename Backend::context>;
  with_rigs<Backend>(1, rebuild_rig<Backend>::problem(), [](auto& r) {
    rebuild_rig<Backend> s{r};
    schedule_type schedule(r.p.l, 1);
    auto sum_memory = r.filled(r.p.plan.counts[1], 1), update_memory = sum_memory;
    auto gradient_memory = r.filled(s.n, 1), residual = r.filled(s.n);
    s.state.weight_residual = residual;
    std::span<float> sums(sum_memory), updated(update_memory), gradient(gradient_memory),
        weights(s.weights);
    auto const run = [&] {
      single_buffer_moment_rebuild<adamw>(s.ctx, schedule, s.mask, sums, s.state, gradient, weights,
                                          updated);
      r.synchronize();
    };
    auto const refuses = [&](auto& argument, auto wrong, char const* text) {
      std::swap(argument, wrong);
      CHECK(rejects(run, {text}));
      std::swap(argument, wrong);
    };
    for (auto* const buffer :
         {&s.state.v, &s.state.weight_residual, &sums, &updated, &gradient, &weights}) {
      refuses(*buffer, buffer->subspan(1), "the length of");
      refuses(*buffer, s.state.m.first(buffer->size()), "overlaps");
    }
    refuses(s.state.m, s.state.m.subspan(1), "the length of m");
    refuses(s.state.age, s.state.age.subspan(1), "the length of age");
    refuses(s.mask, std::span(r.mask), "the length of mask");
    refuses(s.mask[0], ~mask_word{0}, "bits in shard 1");
    refuses(s.mask[5], mask_word{1}, "bit 320 of shard 1");
    CHECK(same_bits(s.age, std::vector<std::uint16_t>(s.n)));
    CHECK((same_bits(s.m, residual) && same_bits(s.v, residual) && same_bits(updated, sums)));
    run();
    CHECK(updated[0] ==
          doctest::Approx(1 - 1e-3).epsilon(1e-6));  // the first step: none was counted

    CHECK(rejects([&] { schedule_type(r.p.l, 2); }, {"shard 2"}));
    CHECK(rejects([&] { schedule_type(r.p.l, 0, {.beta2 = 1}); }, {"beta2"}));
    CHECK(rejects([&] { schedule.set(s.ctx, {}); }, {"group arguments is 1, expected 2"}));
  });
}

}  // namespace scape::testing
