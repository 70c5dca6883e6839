// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The typed and the fused forms of the collectives, on every backend: results and misuse.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/step_memory.hpp>

#include "support/collective_rig.hpp"
#include "support/misuse_rig.hpp"
#include "support/raises.hpp"

namespace scape::testing {

template <class T, class Backend>
auto typed_scratch(collective_rig<Backend>& r) {
#if defined(__CUDACC__)
  return r.with_scratch(sparse_collective_bytes<T>(r.p.l, r.p.plan.total()));
#else
  return r.with_scratch(sparse_collective_bytes<T>(r.p.plan.total()));
#endif
}

//! The all-reduce on any number of shards, and the reduce-scatter if each rank has one.
template <class Wire, class Backend>
void check_typed_feedback(collective_rig<Backend>& r, wire format) {
  auto const ctx = typed_scratch<Wire>(r);
  auto residual = r.filled(r.p.l.size());
  reference_reduction reference(r.p, format, r.comm.size());
  for (int step = 0; step < 4; ++step) {
    bool const scatters = step >= 2;
    if (scatters && r.p.l.shards() != r.comm.size()) break;
    auto input = r.upload(r.p.input(r.rank, step));
    std::ranges::replace_if(
        input, [](float x) { return std::isnan(x); }, 0.0F);
    std::span<float const> const gradient(input);
    auto expected = converted<Wire>(reference.reduce(step, 0.5F));
    if (scatters) expected = r.p.packed_part(expected, r.rank);
    auto sums = r.upload(std::vector<Wire>(expected.size()));
    r.run(step % 2 == 1, [&] {
      scatters ? sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual,
                                       0.5F, std::span(sums))
               : sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual, 0.5F,
                                   std::span(sums));
    });
    CHECK(same_bits(sums, expected));
    CHECK(same_bits(residual, reference.residuals[at(r.rank)]));
  }
}

template <class Backend>
void check_typed_integers(collective_rig<Backend>& r, bool as_graph) {
  auto const ctx = typed_scratch<std::uint64_t>(r);
  auto expected = make_vector(r.p.l.size(), [&](auto i) { return scramble(at(r.rank), at(i)); });
  auto vector = r.upload(expected), sums = r.upload(std::vector<std::uint64_t>(at(r.own_count())));
  r.run(as_graph, [&] {
    sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask,
                          std::span<std::uint64_t const>(vector), std::span(sums));
    sparse_all_gather(ctx, r.comm, r.p.l, r.p.plan, r.mask, std::span(vector));
  });
  std::vector<std::uint64_t> all(r.p.selected.size());
  for (std::size_t k = 0; k < all.size(); ++k) {
    for (int rank = 0; rank < r.comm.size(); ++rank) all[k] += scramble(at(rank), r.p.selected[k]);
    expected[r.p.selected[k]] = scramble(at(r.p.owner[k]), r.p.selected[k]);
  }
  CHECK(same_bits(sums, r.p.packed_part(all, r.rank)));
  CHECK(same_bits(vector, expected));
}

TEST_CASE_TEMPLATE("the typed collectives equal the serial reference", Backend, COMMUNICATORS) {
  for_each_problem<Backend>([](auto& r, wire format) {
    if (format == wire::float32) return check_typed_feedback<float>(r, format);
    if (format == wire::bfloat16) return check_typed_feedback<bfloat16>(r, format);
    check_typed_integers(r, format == wire::float4);
  });
  auto const check = [](auto& r) { check_typed_feedback<bfloat16>(r, wire::bfloat16); };
  // More shards than one kernel launch covers; one shard; an owner of everything, who needs rounds.
  with_rigs<Backend>(2, {random_layout(2, 70, 3000), 0.3}, check);
  with_rigs<Backend>(3, {{1000, 1}, 0.3}, check);
  with_rigs<Backend>(3, {{1200, 3, layout_options{.boundaries = {0, 0, 1200, 1200}}}, 1}, check);
}

TEST_CASE_TEMPLATE("float16 sums stay finite, and the residual keeps the excess", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(3, {{3, 1}, 1}, [](auto& r) {
    auto const gradient = r.upload(floats{-60000, 1e30F, 1});
    auto residual = r.filled(3);
    auto sums = r.upload(std::vector<float16>(3));
    sparse_all_reduce(typed_scratch<float16>(r), r.comm, r.p.l, r.p.plan, r.mask,
                      std::span<float const>(gradient), residual, 1, std::span(sums));
    r.synchronize();
    CHECK(same_bits(sums, converted<float16>({-3 * 16384, 0, 3})));
    CHECK(same_bits(residual, floats{16384 - 60000, 1e30F, 0}));
  });
}

TEST_CASE_TEMPLATE("bfloat16 sums stay finite too", Backend, COMMUNICATORS) {
  with_rigs<Backend>(2, {{2, 1}, 1}, [](auto& r) {
    auto const gradient = r.upload(floats{0x1.ffp126F, 1});
    auto residual = r.filled(2);
    auto sums = r.upload(std::vector<bfloat16>(2));
    sparse_all_reduce(typed_scratch<bfloat16>(r), r.comm, r.p.l, r.p.plan, r.mask,
                      std::span<float const>(gradient), residual, 1, std::span(sums));
    r.synchronize();
    CHECK(same_bits(sums, converted<bfloat16>({0x1p127F, 2})));
    CHECK(same_bits(residual, floats{0x1.fep125F, 0}));
  });
}

//! The typed forms, for a misuse_rig.
struct typed_forms {
  enum form : int { scatter, scatter_feedback, reduce, gather, forms };
  static constexpr bool takes_format = false;

  static bool has_feedback(int f) { return f == scatter_feedback || f == reduce; }
  static bool needs_one_shard_per_rank(int f) { return f != reduce; }
  template <class Rig>
  static void enqueue(Rig& m, int f) {
    std::span<float const> const in = m.dense;
    switch (f) {
      case scatter:
        return sparse_reduce_scatter(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.own);
      case scatter_feedback:
        return sparse_reduce_scatter(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.residual, 1,
                                     m.own);
      case reduce:
        return sparse_all_reduce(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, in, m.residual, 1,
                                 m.all);
      default:
        return sparse_all_gather(m.ctx, m.r.comm, m.r.p.l, m.plan, m.mask, m.dense);
    }
  }
  template <class Rig>
  static std::vector<std::span<float>*> buffers(Rig& m, int f) {
    if (f == gather) return {&m.dense};
    std::vector result = {&m.dense, f == reduce ? &m.all : &m.own};
    if (has_feedback(f)) result.push_back(&m.residual);
    return result;
  }
};

TEST_CASE_TEMPLATE("typed forms: every wrong length and every overlap is refused", Backend,
                   COMMUNICATORS) {
  check_lengths_and_overlaps<Backend, typed_forms>();
}

TEST_CASE_TEMPLATE("typed forms: a mask that does not fit its plan is refused on all ranks",
                   Backend, COMMUNICATORS) {
  check_unfit_masks<Backend, typed_forms>();
}

TEST_CASE_TEMPLATE("failure: one rank's wrong mask or length ends a typed call on its peer too",
                   Backend, COMMUNICATORS) {
  check_failure_of_one_rank<Backend, typed_forms>();
}

TEST_CASE_TEMPLATE("typed forms: scratch memory serves one collective in flight", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend, typed_forms> m{r};
    auto handle =
        sparse_all_gather_start(m.ctx, r.comm, r.p.l, r.p.plan, r.mask, m.dense, wire::float32);
    for (int f = 0; f < m.forms; ++f) CHECK(rejects(m.call(f), {"in use"}));
    handle.wait(m.ctx);
  });
}

TEST_CASE_TEMPLATE("the fused overloads check masks, null pointers and overlaps", Backend,
                   COMMUNICATORS) {
  using memory_type = step_memory<typename Backend::context>;
  with_rigs<Backend>(2, small_problem(), [](auto& r) {
    misuse_rig<Backend> m{r};
    typename Backend::buffer const memory(memory_type::bytes(r.p.l, r.rank, m.format));
    memory_type step(r.p.l, r.rank, m.format, {0.9F, 0.95F, 1e-8F}, memory.bytes());
    auto const ctx = r.with_scratch(memory_type::scratch_bytes(r.p.l));
    auto age = r.upload(std::vector<std::uint16_t>(m.n));
    auto const groups = r.upload(std::vector<group_arguments>(1));
    auto* residual = m.residual.data();
    owned_state state{m.own.data(), m.all.data(), age.data(), nullptr};
    auto weights = r.filled(r.p.l.size());
    auto const run = [&] {
      auto const now = step.next(ctx, r.mask.data(), m.plan);
      auto const received = sparse_reduce_scatter(ctx, r.comm, now, m.dense.data(), residual,
                                                  age.data(), step.buffers());
      single_buffer_moment_rebuild<adamw>(ctx, now, received, groups.data(), state, m.dense.data(),
                                          weights.data() + r.p.l.begin(r.rank),
                                          step.buffers().returned.data());
      sparse_all_gather(ctx, r.comm, now, step.buffers(), weights.data());
      r.synchronize();
    };
    for (auto const wrong : {mask_word{0}, ~mask_word{0}}) {
      r.mask[0] = wrong;
      CHECK(rejects(run, {"bits in shard 0"}));
    }
    r.mask[0] = r.p.mask[0];
    residual = nullptr;
    CHECK(rejects(run, {"residual is null"}));
    residual = m.dense.data() + 1;
    CHECK(rejects(run, {"residual overlaps gradient"}));
    CHECK(rejects([&] { static_cast<void>(step.next(ctx, r.mask.data(), {})); },
                  {"number of counts"}));
    r.synchronize();
    CHECK((m.untouched() && same_bits(weights, floats(m.n))));
    residual = m.residual.data();
    run();
    CHECK(std::ranges::count(weights, 0.0F) == r.p.l.size() - m.plan.total());
    state.v = nullptr;
    CHECK(rejects(run, {"v is null"}));
    r.synchronize();
  });
}

}  // namespace scape::testing
