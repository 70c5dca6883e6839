// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! direction_damping and options.damping on every communicator. Include the backend's hierarchy/
//! header first.

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>
#include <utility>
#include <vector>

#include <doctest/doctest.h>

#include "support/backends.hpp"
#include "support/damping_rig.hpp"
#include "support/hierarchical_rig.hpp"

namespace scape::testing::damping {

template <class Backend, class C>
void check_primitive(C& comm, layout const& l, int directions) {
  CAPTURE(directions);
  damping_rig<Backend, C> rig(comm, l, directions);
  serial_damping serial;
  serial.add_part<Backend>(l, {{0, l.size()}}, comm.size(), directions);
  auto const before = initial_weights(l.size()), x = sharp_gradient(l, 9, 0);
  CHECK(rig.damped(x) == x);
  for (int t = 0; t < 2; ++t) {
    rig.learn(sharp_gradient(l, comm.rank(), t), 0.3F);
    serial.observe(l, t, 0.3F);
    serial.refresh();
    serial.adopt();
  }
  CHECK(serial.damped(x) != x);
  CHECK(same_bits(rig.damped(x), serial.damped(x)));
  CHECK(same_bits(rig.changed(before, x), serial.damped(x, before)));
  group_arguments const group{.lr = 0.25F, .weight_decay = 0.1F};
  CHECK(same_bits(rig.updated(before, x, group), serial.updated(l, x, before, 0.025F)));
}

TEST_CASE_TEMPLATE("direction_damping equals its serial reference", Backend, COMMUNICATORS) {
  for (int const size : {2, 4}) {  // with 4, a rank observes nothing
    Backend::ranks(size, [&](auto& comm) {
      check_primitive<Backend>(comm, size == 2 ? varied_layout(size) : matrix_layout(size), 8);
    });
  }
  Backend::ranks(1, [](auto& comm) {
    check_primitive<Backend>(
        comm,
        end_to_end({{.length = 5305, .columns = 1061},
                    {.length = 2025, .columns = 45},
                    {.length = 1500, .columns = 5},
                    {.length = 3150, .columns = 70, .transposed = true},
                    {.length = 2700, .columns = 5, .rows = 270, .transposed = true}},
                   1),
        11);
  });
}

TEST_CASE_TEMPLATE("damping rounds bfloat16 by a hash of step and element", Backend,
                   COMMUNICATORS) {
  Backend::ranks(1, []<class C>(C& comm) {
    auto const l = varied_layout(1);
    damping_rig<Backend, C> wide(comm, l, 2);
    damping_rig<Backend, C, bfloat16> narrow(comm, l, 2);
    auto const x = sharp_gradient(l, 0, 0);  // has 7 bits
    wide.learn(x);
    narrow.learn(x);
    auto expected = wide.damped(x);
    for (auto counter = detail::scrambled(~5U); auto& value : expected) {
      auto const noise = counter * (0x9e3779baU * counter + 1) >> 16;
      value = std::bit_cast<float>((std::bit_cast<std::uint32_t>(value) + noise) & 0xffff0000U);
      ++counter;
    }
    CHECK(same_bits(narrow.damped(x, 5), expected));
  });
}

TEST_CASE_TEMPLATE("only rows and columns with a gradient count, and only they change", Backend,
                   COMMUNICATORS) {
  Backend::ranks(1, []<class C>(C& comm) {
    for (bool const transposed : {false, true}) {
      auto const l = end_to_end({{.length = 1024, .columns = 32, .transposed = transposed}}, 1);
      for (auto const& [rows, columns] : {std::pair{8, 32}, std::pair{9, 32}, std::pair{32, 7}}) {
        auto g = sharp_gradient(l, 0, 0);
        std::vector<std::size_t> unused;
        for (int e = 0; e < 1024; ++e) {
          auto const [i, j] = transposed ? std::pair{e % 32, e / 32} : std::pair{e / 32, e % 32};
          if (i >= rows || j >= columns) g[unused.emplace_back(at(e))] = 0;
        }
        damping_rig<Backend, C> rig(comm, l, 3);
        serial_damping serial;
        serial.add_part<Backend>(l, {{0, l.size()}}, 1, 3);
        for (int t = 0; t < 2; ++t) {
          rig.learn(g);
          serial.matrices[0].observe(g, 1);
          serial.refresh();
          serial.adopt();
        }
        auto const damped = rig.damped(g);
        CHECK(same_bits(damped, serial.damped(g)));
        CHECK((damped == g) == (rows == 8));  // a lookup table
        CHECK(std::ranges::all_of(unused, [&](auto e) { return damped[e] == 0; }));
      }
    }
  });
}

//! Learns from `steps` gradients in which `is_zero(step, row, column)`, and returns how many of the
//! first bases leave the matrix undamped.
template <class Backend, class C>
int undamped_bases(C& comm, bool transposed, int steps, bool (*is_zero)(int, int, int)) {
  auto const l = end_to_end({{.length = 1024, .columns = 32, .transposed = transposed}}, 1);
  damping_rig<Backend, C> rig(comm, l, 2);
  serial_damping serial;
  serial.add_part<Backend>(l, {{0, l.size()}}, 1, 2);
  for (int t = 0; t < steps; ++t) {
    auto g = sharp_gradient(l, 0, t);
    for (int e = 0; e < 1024; ++e) {
      if (transposed ? is_zero(t, e % 32, e / 32) : is_zero(t, e / 32, e % 32)) g[at(e)] = 0;
    }
    rig.learn(g);
    serial.matrices[0].observe(g, 1);
    serial.refresh();
    serial.adopt();
    auto const damped = rig.damped(g);
    CHECK(same_bits(damped, serial.damped(g)));
    if (damped != g) return t;
  }
  return steps;
}

TEST_CASE_TEMPLATE("a matrix is not damped while some of its gradients are masked", Backend,
                   COMMUNICATORS) {
  Backend::ranks(1, [](auto& comm) {
    for (bool const transposed : {false, true}) {
      auto const undamped = [&](bool (*is_zero)(int, int, int)) {
        return undamped_bases<Backend>(comm, transposed, 5, is_zero);
      };
      CHECK(undamped([](int, int i, int j) { return i == 20 && j == 7; }) == 5);
      // The mask ends.
      CHECK(undamped([](int t, int i, int j) { return t < 2 && i == j; }) == 2);
      // The zeros move, as those of a ReLU do.
      CHECK(undamped([](int t, int i, int j) { return (i + j) % 4 == t % 4; }) == 3);
      // Half of the rows have no gradient in each step, which says nothing about their masks.
      CHECK(undamped([](int t, int i, int j) { return i % 2 == t % 2 || j > i; }) == 5);
    }
  });
}

//! The reference is the optimizer with the damped rule but without damping's passes or a delay,
//! within serial damping.
template <class Backend, class Ranks>
void check_step(Ranks& ranks, int parts, sparse_optimizer_options o, layout const& l) {
  o.ramp_steps = 2;  // with this power, both send everything until they have selected a mask
  o.ramp_power = o.lag == 2 ? 50 : 0.01;
  o.beta1 = 0.75F;
  serial_damping serial;
  for (int p = 0; p < parts; ++p) {
    serial.add_part<Backend>(l, detail::part_runs(l.size(), {p, parts}, parts > 1 ? o.buckets : 1),
                             ranks.size() / parts, o.damping);
  }
  delays::trainer<Backend, Ranks> damped(ranks, l, o);
  o.damping = o.delay = 0;
  delays::trainer<Backend, Ranks> plain(ranks, l, o);
  use_damped_rule<Backend>(plain, o);
  constexpr int steps = 5;
  for (int t = 0; t < steps; ++t) {
    auto const before = plain.read();
    step_with(plain, serial.damped(sharp_gradient(l, ranks.rank() / parts, t)));
    if (t % 2 == 0) serial.observe(l, t, 0.25F);
    t % 2 == 0 ? serial.refresh() : serial.adopt();
    auto const a = delays::arguments_at(t);
    serial.follow(plain.read(), before, std::array{group_arguments{a.lr}});
    plain.set_weights(serial.updated(l, plain.read(), before, a.lr * a.weight_decay));
  }
  plain.opt.synchronize();
  for (int t = 0; t < steps; ++t) step_with(damped, sharp_gradient(l, ranks.rank() / parts, t));
  damped.deliver();
  CHECK(same_bits(damped.read(), plain.read()));
  damped.opt.synchronize();
}

//! Calls f(ranks, ranks per node, options) for flat jobs and for 2 nodes of 2.
template <class Backend, class F>
void in_each_mode(F const& f) {
  auto const modes = [&](auto& ranks, int parts) {
    auto const narrow = parts == 1 ? wire::bfloat16 : wire::float32;  // a node's sums would round
    sparse_optimizer_options const all[] = {{.buckets = 3, .delay = 1},
                                            {.offload_residual = true,
                                             .buckets = 7,
                                             .residual_format = narrow,
                                             .overlap_forward = true},
                                            {.delay = 1},
                                            {.format = wire::float32, .buckets = 2, .delay = 1},
                                            {},
                                            {.density = 1, .format = wire::float32, .lag = 0},
                                            {.format = wire::ternary, .lag = 2, .buckets = 2}};
    for (int mode = -1; auto o : all) {
      if (++mode % 4 != ranks.size() % 4 && Backend::cuda) continue;  // an emulated device is slow
      CAPTURE(mode);
      CAPTURE(ranks.size());
      o.damping = Backend::cuda ? 2 : 4;
      f(ranks, parts, o);
    }
  };
  for (int const size : {1, 2, 3}) Backend::ranks(size, [&](auto& comm) { modes(comm, 1); });
  Backend::ranks(4, [&](auto& job) {
    auto nodes = split(job, 2);
    modes(nodes, 2);
  });
}

TEST_CASE_TEMPLATE("a damped step is the plain one within serial damping", Backend, COMMUNICATORS) {
  in_each_mode<Backend>([](auto& ranks, int parts, auto const& o) {
    check_step<Backend>(ranks, parts, o, varied_layout(ranks.size()));
  });
}

template <class Backend, class T, class Ranks>
void check_resume(Ranks& ranks, sparse_optimizer_options const& o, layout const& l) {
  delays::trainer<Backend, Ranks, T> straight(ranks, l, o), a(ranks, l, o), b(ranks, l, o);
  auto const step = [&](auto& r) {
    auto g = sharp_gradient(l, ranks.rank(), r.opt.calls());
    if (r.opt.calls() == 2 && ranks.rank() == 0) g[0] = std::numeric_limits<float>::quiet_NaN();
    step_with(r, g);
  };
  for (int t = 0; t < 4; ++t) step(straight);
  straight.deliver();
  CHECK(straight.opt.report().skipped_steps == 1);
  auto const last = straight.saved();
  for (int t = 0; t < 4; ++t) {
    auto &from = t % 2 == 0 ? a : b, &to = t % 2 == 0 ? b : a;
    step(from);
    to.load(from.saved(), from.read());
  }
  a.deliver();
  CHECK(same_bits(a.read(), straight.read()));
  CHECK(same_bits(a.saved(), last));
}

TEST_CASE_TEMPLATE("a damped run resumes bitwise, with bases, changes or a skip in flight", Backend,
                   COMMUNICATORS) {
  in_each_mode<Backend>([](auto& ranks, int, auto const& o) {
    check_resume<Backend, float>(ranks, o, varied_layout(ranks.size()));
  });
  Backend::ranks(2, [](auto& comm) {
    sparse_optimizer_options const o{.buckets = 3, .delay = 1, .damping = 2};
    check_resume<Backend, bfloat16>(comm, o, varied_layout(2));
    if (!Backend::cuda)  // rows of several segments and shards, which the host projects anyway
      check_resume<Backend, float>(comm, o, end_to_end({{.length = 10'000, .columns = 2500}}, 2));
  });
}

TEST_CASE_TEMPLATE("damping leaves updates alone, and such a run resumes bitwise", Backend,
                   COMMUNICATORS) {
  in_each_mode<Backend>([](auto& ranks, int parts, auto const& o) {
    if (Backend::cuda && ranks.size() % 2 == 1) return;  // An emulated device is slow.
    check_step<Backend>(ranks, parts, o, update_layout(ranks.size()));
    check_resume<Backend, float>(ranks, o, update_layout(ranks.size()));
  });
}

TEST_CASE_TEMPLATE("the finite gradients of a skipped step shape no basis", Backend,
                   COMMUNICATORS) {
  Backend::ranks(2, []<class C>(C& comm) {
    auto const l = end_to_end({{.length = 256, .columns = 16}, {.length = 8, .columns = 1}}, 2);
    auto const after_a_skip = [&](int buckets, int delay, int source) {
      delays::trainer<Backend, C> r(comm, l,
                                    {.density = 1,
                                     .format = wire::float32,
                                     .buckets = buckets,
                                     .delay = delay,
                                     .damping = 2});
      auto spoiled = sharp_gradient(l, source, 9);
      spoiled.back() = std::numeric_limits<float>::infinity();
      step_with(r, spoiled);
      r.deliver();
      step_with(r, sharp_gradient(l, comm.rank(), 1));
      r.deliver();
      r.opt.synchronize();
      return r.read();
    };
    auto const expected = after_a_skip(0, 0, 0);
    for (int const delay : {0, 1}) CHECK(same_bits(after_a_skip(2, delay, 1), expected));
  });
}

}  // namespace scape::testing::damping
