// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The boost of damped weight updates on every communicator. Include the backend's hierarchy/
//! header first.

#include <algorithm>
#include <cstdint>
#include <vector>

#include <doctest/doctest.h>

#include "support/backends.hpp"
#include "support/boost_rig.hpp"
#include "support/hierarchical_rig.hpp"

namespace scape::testing::damping {

//! Returns the weights of an undamped optimizer with the damped rule, within `serial`.
template <class Backend, class Ranks>
std::vector<float> serial_weights(Ranks& ranks, int parts, sparse_optimizer_options o,
                                  serial_damping& serial, std::int64_t steps) {
  auto const l = boost_layout(ranks.size());
  o.damping = 0;
  delays::trainer<Backend, Ranks> plain(ranks, l, o);
  use_damped_rule<Backend>(plain, o);
  for (std::int64_t t = 0; t < steps; ++t) {
    auto const before = plain.read();
    scheduled_step(plain, serial.damped(drifting_gradient(l, ranks.rank() / parts, t)));
    plain.deliver();
    if (detail::observes_at(t)) serial.observe(l, t, 1 - o.beta1, drifting_gradient);
    if (detail::refreshes_at(t)) serial.refresh();
    if (detail::refreshes_at(t - 1)) serial.adopt(t, o.ramp_steps);
    if (t == skipped_step) continue;
    serial.follow(plain.read(), before, groups_at(t));
    plain.set_weights(serial.updated(l, plain.read(), before, 0));
  }
  plain.opt.synchronize();
  return plain.read();
}

//! The damped run resumes from a checkpoint. In step 36, a delayed update in flight ends a window.
template <class Backend, class Ranks>
void check_boosted_steps(Ranks& ranks, int parts, sparse_optimizer_options o,
                         std::int64_t resumed_step = 36,
                         std::int64_t steps = Backend::cuda ? after_two_windows : 56) {
  auto const l = boost_layout(ranks.size());
  if (o.ramp_steps < 0) {
    o.ramp_steps = 2;  // With this power, damped and undamped runs both send everything at first.
    o.ramp_power = 0.01;
  }
  o.beta1 = 0.75F;
  o.damping = 2;
  CAPTURE(ranks.size());
  CAPTURE(o.buckets);
  serial_damping serial;
  for (int p = 0; p < parts; ++p) {
    serial.add_part<Backend>(l, detail::part_runs(l.size(), {p, parts}, parts > 1 ? o.buckets : 1),
                             ranks.size() / parts, o.damping);
  }
  auto const expected = serial_weights<Backend>(ranks, parts, o, serial, steps);
  CHECK(std::ranges::max(serial.boosts()) > 1);

  delays::trainer<Backend, Ranks> first(ranks, l, o), second(ranks, l, o);
  drift_until(first, skipped_step + 1, parts);
  first.deliver();  // The skipped step's sums must reach the residual in the reference's order.
  drift_until(first, resumed_step, parts);
  second.load(first.saved(), first.read());
  for (auto* const r : {&first, &second}) {
    drift_until(*r, steps, parts);
    r->deliver();
    r->opt.synchronize();
    CHECK(same_bits(r->read(), expected));
  }
}

TEST_CASE_TEMPLATE("boosted steps equal their serial reference, also after a resume", Backend,
                   COMMUNICATORS) {
  Backend::ranks(
      2, [](auto& comm) { check_boosted_steps<Backend>(comm, 1, {.buckets = 3, .delay = 1}); });
  if (Backend::cuda) return;  // An emulated device is slow, and the other modes add no kernel.
  Backend::ranks(3, [](auto& comm) {
    check_boosted_steps<Backend>(comm, 1, {.delay = 1});
    check_boosted_steps<Backend>(comm, 1, {.buckets = 7, .overlap_forward = true});
  });
  Backend::ranks(4, [](auto& job) {
    auto nodes = split(job, 2);
    check_boosted_steps<Backend>(nodes, 2, {.buckets = 2, .delay = 1});
  });
}

TEST_CASE_TEMPLATE("begin_change() with groups boosts like the serial reference", Backend,
                   COMMUNICATORS) {
  Backend::ranks(1, []<class C>(C& comm) {
    auto const l = varied_layout(1);
    damping_rig<Backend, C> rig(comm, l, 2);
    serial_damping serial;
    serial.add_part<Backend>(l, {{0, l.size()}}, 1, 2);
    rig.learn(sharp_gradient(l, 0, 0));
    serial.observe(l, 0, 1);
    serial.refresh();
    serial.adopt();
    auto const before = initial_weights(l.size()), after = sharp_gradient(l, 9, 0);
    auto const unboosted = serial.updated(l, after, before, 0);
    group_arguments const group{.lr = 0.01F};
    serial.follow(after, before, {&group, 1});
    CHECK(serial.updated(l, after, before, 0) != unboosted);
    CHECK(same_bits(rig.boosted(before, after, group), serial.updated(l, after, before, 0)));
  });
}

}  // namespace scape::testing::damping
