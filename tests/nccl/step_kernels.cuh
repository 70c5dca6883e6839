// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The kernels of a step against the host's bits, at sizes and numbers of ranks that reach all
//! their paths, and the number of their launches. One device stands for one rank of many.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/optim/sparse_optimizer.cuh>

#include "../../bench/primitives/cuda/support/mirror_communicator.cuh"
#include "support/counting_communicator.hpp"
#include "support/nccl_backend.cuh"
#include "support/optimizer_rig.hpp"
#include "support/runtime_calls.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::step_kernels {

using bench::repeated_layout;

struct outcome {
  optimizer_state state;
  double own_norm = 0, square = 0;
  int launches = 0, fills = 0;  //!< of the last step
};

//! A dense step and two sparse ones.
template <class Backend, class T>
outcome mirrored_steps(layout const& l, sparse_optimizer_options const& o) {
  bench::mirror_communicator<typename Backend::context> comm(1, l.shards());
  optimizer_rig<Backend, adams, decltype(comm)> r(comm, l, o);
  auto const rounded = [](auto const& values) {
    typename Backend::template vector<T> result(values.size());
    std::ranges::transform(values, result.begin(), [](float x) { return static_cast<T>(x); });
    return result;
  };
  auto weights = rounded(r.weights);
  auto const gradient = rounded(normal_gradient(7, 0, 0, l.size()));
  outcome result;
  for (int t = 0; t < 3; ++t) {
    auto const before = calls_of_thread;
    r.optimizer.step(r.ctx, weights, gradient, {.lr = 0.05F});
    result.launches = calls_of_thread.launches - before.launches;
    result.fills = calls_of_thread.fills - before.fills;
  }
  result.state = r.state();
  std::ranges::transform(weights, result.state.weights.begin(),
                         [](T x) { return static_cast<float>(x); });
  // Only the doubles themselves show the order of additions.
  auto const* const norm = reinterpret_cast<std::byte const*>(r.optimizer.sums().squared_norm);
  detail::step_state state;
  decltype(r)::runtime::copy("test", &state, norm - offsetof(detail::step_state, squared_norm),
                             sizeof(state));
  result.own_norm = state.own_norm;
  result.square = state.squared_norm;
  r.optimizer.synchronize(r.ctx);
  return result;
}

template <class T = float>
outcome with_host_bits(layout const& l, sparse_optimizer_options const& o) {
  INFO(l.size(), " elements, ", l.shards(), " ranks, density ", o.density);
  auto got = mirrored_steps<cuda_backend, T>(l, o);
  auto const want = mirrored_steps<thread_backend, T>(l, o);
  CHECK(got.state == want.state);
  CHECK(got.own_norm > 0);
  CHECK(got.own_norm == want.own_norm);
  CHECK(got.square == want.square);
  return got;
}

inline constexpr sparse_optimizer_options clipped = {
    .density = 0.1, .ramp_steps = 0, .max_norm = 1, .chunks = 2};

inline std::vector<parameter_span> mixed(std::int64_t sparse, std::int64_t others) {
  return {{.length = sparse},
          {.length = others, .policy = span_policy::always},
          {.length = others, .policy = span_policy::frozen}};
}

TEST_CASE("whole, unaligned, frozen and short windows have the host's bits in every wire format") {
  auto o = clipped;
  sweep points;
  for (auto const format :
       {wire::float32, wire::bfloat16, wire::float8, wire::float4, wire::ternary}) {
    if (points.skips()) continue;
    o.format = format;
    with_host_bits(repeated_layout(mixed(1400, 1024), 2), o);
    with_host_bits<bfloat16>(repeated_layout(mixed(1400, 1024), 2, 8), o);
  }
  with_host_bits<bfloat16>(repeated_layout(mixed(1401, 1024), 2), o);
  o.max_norm = 0;
  with_host_bits(repeated_layout(mixed(1401, 30), 6), o);
}

TEST_CASE("shards of many tiles and scan segments have the host's bits") {
  auto o = clipped;
  with_host_bits(repeated_layout({{.length = 140'000}}, 2), o);  // the dense sums do not fit
  o.density = 0.001;                                             // with empty windows
  with_host_bits<bfloat16>(repeated_layout(mixed(20'000, 64), 4), o);
}

TEST_CASE("a step takes at most 23 launches, whatever the number of ranks") {
  auto const large = with_host_bits(repeated_layout(mixed(16'448, 16), 8), clipped);
  CHECK(large.launches == 19);
  CHECK(large.fills == 2);
  for (int const ranks : {64, 130}) {
    CHECK(with_host_bits(repeated_layout(mixed(256, 8), ranks), clipped).launches == 19);
  }
  CHECK(with_host_bits(repeated_layout(mixed(2048, 8), 8, 8), clipped).launches == 23);
  auto dense = clipped;
  dense.density = 1;
  for (int const ranks : {8, 66}) {
    CHECK(with_host_bits(repeated_layout({{.length = 64}}, ranks), dense).launches == 14);
  }
}

TEST_CASE("more shards than a kernel's table holds have the host's bits") {
  auto o = clipped;
  o.chunks = 1;
  with_host_bits(repeated_layout(mixed(20, 1), detail::cuda::shard_table::capacity + 2), o);
}

//! Counts the all-gathers that NCCL would run as broadcasts or copy byte by byte.
struct watched_communicator : counting_communicator<nccl_communicator> {
  using counting_communicator::counting_communicator;
  // NOLINTNEXTLINE(bugprone-derived-method-shadowing-base-method): communicators bind statically
  handle_type all_gather(cuda_context const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    bool const aligned = counts[0] % 16 == 0 || counts[0] == sizeof(double);
    if (!aligned || std::ranges::count(counts, counts[0]) != size()) ++slow;
    return counting_communicator::all_gather(ctx, send, recv, counts);
  }
  int slow = 0;
};

TEST_CASE("balanced shards all-gather equal blocks, also where all 1-D tensors come last") {
  std::vector<parameter_span> const spans = {
      {.name = "matrices", .length = 11'888},
      {.name = "biases", .offset = 11'888, .length = 400, .policy = span_policy::always}};
  nccl_backend::ranks(4, [&](nccl_communicator& nccl) {
    for (bool const balanced : {false, true}) {
      watched_communicator comm(nccl);
      layout_options options{.alignment = 128};
      if (balanced) options.balance = clipped.density;
      layout const l(12'288, 4, spans, options);
      optimizer_rig<nccl_backend, adams, watched_communicator> r(comm, l, clipped);
      for (int t = 0; t < 2; ++t) r.step(normal_gradient(7, comm.rank(), t, l.size()));
      r.optimizer.synchronize(r.ctx);
      CHECK((comm.slow == 0) == balanced);
    }
  });
}

#ifdef NVTX_VERSION
TEST_CASE("a profiler sees the phases of a step") {
  static std::string seen;
  nvtxInitialize(nullptr);
  auto& hooks = NVTX_VERSIONED_IDENTIFIER(nvtxGlobals);  // what a profiler fills in
  auto const push = std::exchange(hooks.nvtxRangePushA_impl_fnptr, [](char const* name) {
    seen += name;
    return 0;
  });
  auto const pop = std::exchange(hooks.nvtxRangePop_impl_fnptr, [] {
    seen += ' ';
    return 0;
  });
  mirrored_steps<cuda_backend, float>({128, 2}, clipped);
  hooks.nvtxRangePushA_impl_fnptr = push;
  hooks.nvtxRangePop_impl_fnptr = pop;
  // A collective's start and the wait for it are two ranges, as are the sum and its all-gather.
  std::string const step =
      "scape::check scape::mask scape::reduce_scatter scape::reduce_scatter scape::sum scape::sum "
      "scape::rebuild scape::all_gather scape::all_gather scape::select ";
  CHECK(seen == step + step + step);
}
#endif

}  // namespace scape::testing::step_kernels
