// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The typed collectives against a serial reference, on every communicator.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>
#include <functional>
#include <numeric>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/float16.hpp>

#include "cases/maximum.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"

namespace scape::testing {

//! Whether C compiles both reductions for this type and operator.
template <class C, class T, class Op = std::plus<>>
concept reduces = requires(C& comm, typename C::context_type const& ctx, std::span<T const> send,
                           std::span<T> recv, std::span<std::int64_t const> counts, Op op) {
  comm.all_reduce(ctx, send, recv, op);
  comm.reduce_scatter(ctx, send, recv, counts, op);
};

//! Runs every collective on blocks of `counts`, out of place and in place. On the host the sums
//! round, so their order shows. NCCL chooses its own order and gets small integers.
template <class Backend, class T, class Comm, class Op>
void check_typed_collectives(Comm& comm, std::vector<std::int64_t> const& counts, Op op) {
  int const me = comm.rank(), last = comm.size() - 1;
  auto const n = std::accumulate(counts.begin(), counts.end(), std::int64_t{0});
  auto const begin = std::accumulate(counts.begin(), counts.begin() + me, std::int64_t{0});
  auto const own = [&](auto& all) { return std::span(all).subspan(at(begin), at(counts[at(me)])); };
  auto const value = [](int r, std::int64_t i) {
    auto const integer = static_cast<float>((i + 1) * (r + 3) % 23 - 11);
    return static_cast<T>(Backend::cuda ? integer : integer * 0.37F);
  };
  std::vector<T> mine, gathered, reduced, of_last;
  for (int owner = 0; owner <= last; ++owner) {
    for (std::int64_t j = 0; j < counts[at(owner)]; ++j) {
      auto const i = std::ssize(mine);
      auto sum = static_cast<float>(value(0, i));
      for (int r = 1; r <= last; ++r) sum = op(sum, static_cast<float>(value(r, i)));
      mine.push_back(value(me, i));
      gathered.push_back(value(owner, i));
      reduced.push_back(static_cast<T>(sum));
      of_last.push_back(value(last, i));
    }
  }
  typename Backend::place const place;
  auto const ctx = place.with({});
  typename Backend::template vector<T> in(at(n)), other(at(n));
  auto const run = [&](auto const& start) {
    std::ranges::copy(mine, in.begin());
    std::ranges::fill(other, T{});
    start().wait(ctx);
    if constexpr (Backend::cuda) comm.synchronize(ctx);
  };
  for (auto const out : {std::span(other), std::span(in)}) {
    run([&] { return comm.all_gather(ctx, own(in), out, counts); });
    CHECK(same_bits(out, gathered));
    run([&] { return comm.reduce_scatter(ctx, in, own(out), counts, op); });
    CHECK(same_bits(own(out), own(reduced)));
    run([&] { return comm.all_reduce(ctx, in, out, op); });
    CHECK(same_bits(out, reduced));
  }
  run([&] { return comm.broadcast(ctx, std::span(in), last); });
  CHECK(same_bits(in, of_last));
}

//! Empty, equal and uneven blocks; the longest take two rounds over MPI.
template <class Backend, class Comm>
void check_typed_collectives(Comm& comm) {
  using counts_t = std::vector<std::int64_t>;
  for (auto const& pattern : {counts_t{0}, counts_t{65}, counts_t{17001, 0, 1, 300}}) {
    auto const counts =
        make_vector(comm.size(), [&](auto r) { return pattern[at(r) % pattern.size()]; });
    check_typed_collectives<Backend, float>(comm, counts, std::plus<>());
    check_typed_collectives<Backend, bfloat16>(comm, counts, std::plus<>());
    check_typed_collectives<Backend, float>(comm, counts, maximum());
  }
  check_maximum<Backend>(comm);
}

template <class Backend, class Comm>
void check_typed_arguments(Comm& comm) {
  typename Backend::place const place;
  auto const ctx = place.with({});
  typename Backend::template vector<float> memory(64);
  auto const three = std::span(memory).first(3), shifted = std::span(memory).subspan(1, 3);
  std::vector<std::int64_t> const twos(at(comm.size()), 2);
  CHECK(rejects([&] { comm.all_gather(ctx, three, three, twos).wait(ctx); },
                {"send has 3 elements, expected 2"}));
  CHECK(rejects([&] { comm.reduce_scatter(ctx, three, three, {}).wait(ctx); }, {"counts has 0"}));
  CHECK(rejects([&] { comm.all_reduce(ctx, three, shifted).wait(ctx); }, {"overlaps"}));
  CHECK(rejects([&] { comm.broadcast(ctx, three, comm.size()).wait(ctx); }, {"root is"}));
  CHECK(rejects([&] { comm.recv(ctx, three, -1).wait(ctx); }, {"from is -1"}));
  CHECK(
      rejects([&] { comm.send(ctx, std::span<float const>(three), -1).wait(ctx); }, {"to is -1"}));
}

}  // namespace scape::testing
