// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The standalone collectives against their serial references, bitwise, on every backend. On CUDA
//! the second step of each case runs as a captured graph.

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <numeric>
#include <span>
#include <thread>
#include <vector>

#include "support/collective_rig.hpp"

namespace scape::testing {

template <class Backend>
void check_reduce_scatter(collective_rig<Backend>& r, wire format) {
  auto const ctx = r.with_scratch(
      sparse_reduce_scatter_bytes<typename Backend::context>(r.p.l, r.p.plan, format));
  auto residual = r.filled(r.p.l.size()), sums = r.filled(r.own_count()), plain = sums;
  reference_reduction reference(r.p, format, r.comm.size());
  for (int const step : {0, 1}) {
    auto const input = r.upload(r.p.input(r.rank, step));
    r.run(step == 1, [&] {
      sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask, input, plain, format);
      sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask, input, residual, 0.25F, sums,
                            format);
    });
    reference_reduction fresh(r.p, format, r.comm.size());
    CHECK(same_bits(plain, r.p.packed_part(fresh.reduce(step, 1), r.rank)));
    CHECK(same_bits(sums, r.p.packed_part(reference.reduce(step, 0.25F), r.rank)));
    CHECK(same_bits(residual, reference.residuals[at(r.rank)]));
  }
}

template <class Backend>
void check_all_reduce(collective_rig<Backend>& r, wire format) {
  auto const ctx =
      r.with_scratch(sparse_all_reduce_bytes<typename Backend::context>(r.p.l, r.p.plan, format));
  auto residual = r.filled(r.p.l.size()), sums = r.filled(r.p.plan.total()), plain = sums;
  auto dense = r.filled(r.p.l.size(), 7);
  reference_reduction reference(r.p, format, r.comm.size());
  for (int const step : {0, 1}) {
    auto const input = r.upload(r.p.input(r.rank, step));
    r.run(step == 1, [&] {
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, input, plain, format);
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, input, residual, 0.25F, sums, format);
      scatter_selected(ctx, r.p.l, r.p.plan, r.mask, sums, dense);
    });
    CHECK(same_bits(plain, reference_reduction(r.p, format, r.comm.size()).all_reduce(step, 1)));
    CHECK(same_bits(sums, reference.all_reduce(step, 0.25F)));
    CHECK(same_bits(residual, reference.residuals[at(r.rank)]));
    floats scattered(dense.size(), 7);
    for (std::size_t k = 0; k < sums.size(); ++k) scattered[r.p.selected[k]] = sums[k];
    CHECK(same_bits(dense, scattered));
  }
}

//! `residual` is dense: that of every owner.
template <class T>
void reference_all_gather(collective_problem const& p, floats const& values, std::vector<T>& vector,
                          wire format, gather_mode mode, floats& residual) {
  if (mode == gather_mode::delta && format == wire::float32) mode = gather_mode::assign;
  auto wanted = values;
  for (std::size_t r = 0; r < values.size(); ++r) {
    if (mode == gather_mode::add) wanted[r] += residual[p.selected[r]];
    if (mode == gather_mode::delta) wanted[r] -= static_cast<float>(vector[p.selected[r]]);
  }
  auto const sent = p.quantized(wanted, format);
  for (std::size_t r = 0; r < values.size(); ++r) {
    auto const i = p.selected[r];
    auto const old = static_cast<float>(vector[i]);
    vector[i] = static_cast<T>(mode == gather_mode::assign ? sent[r] : old + sent[r]);
    auto const now = static_cast<float>(vector[i]);
    residual[i] = mode == gather_mode::add ? wanted[r] - (now - old) : values[r] - now;
  }
}

template <class T, class Backend>
void check_all_gather(collective_rig<Backend>& r, wire format) {
  auto const ctx =
      r.with_scratch(sparse_all_gather_bytes<typename Backend::context>(r.p.l, r.p.plan, format));
  auto expected = converted<T>(r.p.input(0, 9));
  auto vector = r.upload(expected);
  auto residual = r.filled(r.p.l.shard_size(r.rank));
  floats kept(expected.size());
  int step = 0;
  for (auto const mode : {gather_mode::delta, gather_mode::add, gather_mode::assign}) {
    auto const all = r.p.packed(r.p.input(0, step));
    auto const values = r.upload(r.p.packed_part(all, r.rank));
    r.run(step++ == 1, [&] {
      sparse_all_gather(ctx, r.comm, r.p.l, r.p.plan, r.mask, values, vector, format, mode,
                        residual);
    });
    reference_all_gather(r.p, all, expected, format, mode, kept);
    CHECK(same_bits(vector, expected));
    CHECK(same_bits(residual, r.p.dense_part(kept, r.rank)));
  }

  floats owners;  // in place, from vectors that differ by rank
  for (int shard = 0; shard < r.comm.size(); ++shard) {
    for (auto const x : r.p.packed_part(r.p.packed(r.p.input(shard)), shard))
      owners.push_back(static_cast<float>(static_cast<T>(x)));
  }
  expected = converted<T>(r.p.input(r.rank));
  std::ranges::copy(expected, vector.begin());
  r.run(true, [&] { sparse_all_gather(ctx, r.comm, r.p.l, r.p.plan, r.mask, vector, format); });
  reference_all_gather(r.p, owners, expected, format, gather_mode::assign, kept);
  CHECK(same_bits(vector, expected));
}

TEST_CASE_TEMPLATE("sparse_reduce_scatter equals the serial reference", Backend, COMMUNICATORS) {
  for_each_problem<Backend>(check_reduce_scatter<Backend>);
}

TEST_CASE_TEMPLATE("sparse_all_reduce equals the serial reference", Backend, COMMUNICATORS) {
  for_each_problem<Backend>(check_all_reduce<Backend>);
}

TEST_CASE_TEMPLATE("sparse_all_gather equals the serial reference", Backend, COMMUNICATORS) {
  for_each_problem<Backend>(check_all_gather<float, Backend>);
  with_rigs<Backend>(2, {random_layout(1, 2, 2000), 0.3}, [](auto& r) {
    for (auto const format : all_wires) check_all_gather<bfloat16>(r, format);
  });
}

//! x on `ranks` ranks has a finite sum, but x rounded to nearest has not.
struct large_value {
  wire format;
  int ranks;
  float x, sent, gathered;  //!< what a rank sends, and what arrives of the sum
};
inline constexpr large_value large_values[] = {
    {wire::float4, 2, 1.6e38F, 0x1p126F, 0x1p127F},
    {wire::float8, 2, 1.6e38F, 0x1.cp126F, 0x1.cp127F},
    {wire::bfloat16, 2, 0x1.ffp126F, 0x1.fep126F, 0x1.fep127F},
    {wire::float8, 3, 0x1.5p126F, 0x1.4p126F, 0x1.cp127F},
    {wire::float4, 4, 0x1.8p125F, 0x1p125F, 0x1p127F},
    {wire::float8, 8, 0x1.ep124F, 0x1.cp124F, 0x1.cp127F}};

TEST_CASE_TEMPLATE("rounding makes no finite sum overflow", Backend, COMMUNICATORS) {
  for (auto const& c : large_values) {
    with_rigs<Backend>(c.ranks, {{3, c.ranks}, 1}, [&](auto& r) {  // rank 0 owns all
      INFO(wire_name(c.format), " on ", c.ranks, " ranks");
      auto const ctx = r.with_scratch(1 << 16);
      auto const gradient = r.upload(floats{c.x, -c.x, r.rank == 1 ? 0x1p122F : 0});
      auto residual = r.filled(3), sums = residual, plain = sums, own = r.filled(r.own_count());
      sparse_reduce_scatter(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, own, c.format);
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, plain, c.format);
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual, 1, sums,
                        c.format);
      r.synchronize();
      auto const sum = static_cast<float>(c.ranks) * c.sent;
      auto const kept = c.x - c.sent + (r.rank == 0 ? sum - c.gathered : 0);
      CHECK(same_bits(own, r.p.packed_part(floats{sum, -sum, 0x1p122F}, r.rank)));
      CHECK(same_bits(sums, floats{c.gathered, -c.gathered, 0x1p122F}));
      CHECK(same_bits(plain, sums));
      CHECK(same_bits(residual, floats{kept, -kept, 0}));
    });
  }
}

TEST_CASE_TEMPLATE("the large neighbours of a sum that overflows stay in the residual", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, {{2, 2}, 1}, [](auto& r) {
    auto const ctx = r.with_scratch(1 << 16);
    auto const gradient = r.upload(floats{0x1p127F, 0x1p125F});
    for (auto const format : {wire::float8, wire::float4}) {
      auto residual = r.filled(2), sums = residual;
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual, 1, sums, format);
      r.synchronize();
      CHECK((std::isnan(sums[0]) && sums[1] == 0));
      CHECK(same_bits(residual, floats{0, r.rank == 0 ? 0x1p126F : 0}));
    }
  });
}

//! One sparse_all_gather into `old`, which rank 0 owns.
template <class T, class Backend>
void check_gathered(collective_rig<Backend>& r, wire format, gather_mode mode, floats const& old,
                    floats const& values, floats const& expected) {
  INFO(wire_name(format), ", mode ", static_cast<int>(mode));
  auto vector = r.upload(converted<T>(old));
  auto const own = r.upload(r.p.packed_part(values, r.rank));
  sparse_all_gather(r.with_scratch(1 << 16), r.comm, r.p.l, r.p.plan, r.mask, own, vector, format,
                    mode);
  r.synchronize();
  CHECK(same_bits(vector, converted<T>(expected)));
}

TEST_CASE_TEMPLATE("rounding makes no gathered value overflow", Backend, COMMUNICATORS) {
  with_rigs<Backend>(2, {{3, 2}, 1}, [](auto& r) {
    constexpr auto assign = gather_mode::assign, add = gather_mode::add, delta = gather_mode::delta;
    floats const zeros(3), high = {65504, -65504, 0x1.ffp14F};
    check_gathered<float16>(r, wire::float32, assign, zeros, high, high);
    check_gathered<float16>(r, wire::bfloat16, assign, zeros, high, {65280, -65280, 32768});
    check_gathered<float16>(r, wire::float8, assign, zeros, high, {57344, -57344, 32768});
    check_gathered<float16>(r, wire::float4, assign, zeros, high, {32768, -32768, 32768});
    check_gathered<float16>(r, wire::float4, add, {61440, -61440, 61440}, {3072, -3072, 4096},
                            {63488, -63488, INFINITY});
    check_gathered<float16>(r, wire::float4, delta, {61440, -65504, 0}, {64512, 32832, 3072},
                            {63488, 32, 4096});
    check_gathered<float16>(r, wire::ternary, assign, zeros, high, {32768, -32768, 32768});
    check_gathered<float16>(r, wire::ternary, add, {61440, -61440, 0}, {2560, -2560, 4096},
                            {61440, -61440, 4096});
    check_gathered<float>(r, wire::ternary, add, {0x1p127F, 0, 0}, {1.6e38F, -0x1p126F, 0x1.fp125F},
                          {0x1.8p127F, -0x1p126F, 0});
    check_gathered<float>(r, wire::float4, add, {0x1p127F, 0, 0}, {1.6e38F, 0x1p122F, 0},
                          {0x1.8p127F, 0x1p122F, 0});
    check_gathered<float>(r, wire::float8, delta, {-0x1p127F, 0, 0}, {0x1p127F, 0x1p122F, 0},
                          {0x1.8p126F, 0x1p122F, 0});
  });
}

TEST_CASE_TEMPLATE("Inf and NaN reach the sums and do not stay in the residual", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(2, {{3, 2}, 1}, [](auto& r) {
    auto const ctx = r.with_scratch(1 << 16);
    auto const gradient = r.upload(r.rank == 1 ? floats{INFINITY, NAN, 1} : floats{1, 1, 1});
    for (auto const format : all_wires) {
      auto residual = r.filled(3), sums = residual;
      sparse_all_reduce(ctx, r.comm, r.p.l, r.p.plan, r.mask, gradient, residual, 1, sums, format);
      r.synchronize();
      CHECK((!std::isfinite(sums[0]) && std::isnan(sums[1]) && std::isfinite(sums[2])));
      CHECK(std::isfinite(residual[0] + residual[1] + residual[2]));
    }
  });
}

TEST_CASE_TEMPLATE("buckets are in flight together and finish in any order, on any stream", Backend,
                   COMMUNICATORS) {
  with_rigs<Backend>(3, {random_layout(3, 3, 3000), 0.2}, [](auto& r) {
    constexpr auto format = wire::float4;
    typename Backend::place const other;
    std::vector sums(3, r.filled(r.own_count()));
    std::vector inputs(3, r.filled(0));
    std::vector<typename Backend::context> contexts;
    for (int b = 0; b < 3; ++b) {
      inputs[at(b)] = r.upload(r.p.input(r.rank, b));
      contexts.push_back(r.with_scratch(1 << 16));
    }
    std::vector<reduce_scatter_handle<typename Backend::communicator>> handles;
    for (std::size_t b = 0; auto const& ctx : contexts) {  // growing, the vector moves the handles
      handles.push_back(sparse_reduce_scatter_start(ctx, r.comm, r.p.l, r.p.plan, r.mask, inputs[b],
                                                    sums[b], format));
      ++b;
    }
    if constexpr (!Backend::cuda) {
      inputs.clear();
      while (!handles[1].ready(contexts[1])) std::this_thread::yield();
    }
    for (int b = 0; b < 4; ++b) handles[at((b + r.rank) % 3)].wait(other.with({}));  // one twice
    synchronize(other.with({}), r.comm);
    for (int b = 0; b < 3; ++b) {
      CHECK(same_bits(sums[at(b)],
                      r.p.packed_part(reference_reduction(r.p, format, 3).reduce(b, 1), r.rank)));
    }
  });
}

TEST_CASE_TEMPLATE("lagged_mask_allgather gathers any mask, with and without a plan", Backend,
                   COMMUNICATORS) {
  using ring = lagged_mask_allgather<typename Backend::communicator>;
  for_each_problem<Backend>([](auto& r, wire format) {
    bool const compact = format == wire::float32 || format == wire::float8;
    auto storage = r.upload(std::vector<mask_word>(
        at(compact ? ring::compact_storage_words(r.p.l, 1) : ring::storage_words(r.p.l, 1))));
    ring masks(r.p.l, r.rank, 1, storage);
    auto const ctx = r.with_scratch(ring::scratch_bytes(r.p.l));
    for (int step = 0; step < 3; ++step) {
      collective_problem const next(r.p.l, step == 0 ? 0.5 : 0.05, static_cast<unsigned>(step));
      auto const words = r.p.l.words_per_shard();
      std::copy_n(next.mask.begin() + r.rank * words, words, masks.local(step).begin());
      std::vector const before(masks.global(step).begin(), masks.global(step).end());
      r.run(step > 0, [&] {
        step == 2 ? masks.start(ctx, r.comm, step) : masks.start(ctx, r.comm, step, next.plan);
        if (!compact) CHECK(same_bits(masks.global(step), before));  // the last mask is still valid
        masks.wait(ctx, step);
      });
      CHECK(same_bits(masks.global(step), next.mask));
    }
  });
}

struct is_flagged {
  char const* flags;
  SCAPE_HOST_DEVICE bool operator()(std::int64_t i) const { return flags[i] != 0; }
};

TEST_CASE_TEMPLATE("a predicate gives a global mask, and any mask a plan", Backend, COMMUNICATORS) {
  with_rigs<Backend>(1, {random_layout(5, 6, 3000), 0.3}, [](auto& r) {
    auto flags = r.upload(std::vector<char>(at(r.p.l.size())));
    for (auto const i : r.p.selected) flags[i] = 1;
    std::ranges::fill(r.mask, ~mask_word{0});
    auto const ctx = r.with_scratch(0);
    CHECK_THROWS_AS(static_cast<void>(plan_from_mask(ctx, r.p.l, r.mask)), argument_error);
    pack_global_mask(ctx, r.p.l, is_flagged{flags.data()}, r.mask);
    auto const plan = plan_from_mask(ctx, r.p.l, r.mask);
    CHECK(same_bits(r.mask, r.p.mask));
    CHECK(plan.counts == r.p.plan.counts);
    CHECK(std::reduce(plan.group_k.begin(), plan.group_k.end()) == plan.total());
  });
}

}  // namespace scape::testing
