// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <span>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/step_buffers.hpp>

#include "support/raises.hpp"

namespace scape::testing::step_memory {

TEST_CASE_TEMPLATE("step_buffers are disjoint, and lie in a block of any alignment", Rule, adamw,
                   adams) {
  using buffers = step_buffers<Rule, thread_communicator>;
  for (auto const n : {0, 2, 1001}) {
    layout const l(n, 3);
    auto const plan = l.plan(0.1);
    for (int rank = 0; rank < 3; ++rank) {
      std::vector<std::byte> block(buffers::storage_bytes(l, rank, plan, wire::float4, 2) + 1);
      buffers const b(l, rank, plan, wire::float4, std::span(block).subspan(1), 2);
      std::size_t total = 0;
      auto const fill = [&](auto... views) {
        (std::ranges::fill(std::as_writable_bytes(views), std::byte{1}), ...);
        total = (views.size_bytes() + ...);
      };
      fill(b.residual, b.state.m, b.state.v, b.state.age, b.state.weight_residual, b.sums,
           b.updated, b.mask_storage, b.scratch);
      CHECK(std::ranges::count(block, std::byte{1}) == total);
      CHECK(b.shard_residual.data() == b.residual.data() + l.begin(rank));
      CHECK(std::ssize(b.shard_residual) == l.shard_size(rank));
      CHECK(std::ssize(b.state.v) == (Rule::keeps_second_moment ? l.shard_size(rank) : 0));
    }
  }
}

TEST_CASE("step_buffers refuses a short block, a foreign plan, and a bad rank or lag") {
  using buffers = step_buffers<adamw, thread_communicator>;
  layout const l(1000, 2);
  auto const plan = l.plan(0.1);
  constexpr auto format = wire::float4;
  std::vector<std::byte> block(buffers::storage_bytes(l, 0, plan, format));
  CHECK(rejects([&] { return buffers(l, 0, plan, format, std::span(block).subspan(1)); },
                {"storage_bytes()"}));
  CHECK(rejects([&] { return buffers(l, 0, layout(1000, 3).plan(0.1), format, block); }, {"plan"}));
  CHECK(rejects([&] { return buffers(l, 2, plan, format, block); }, {"step_buffers", "2"}));
  CHECK(rejects([&] { return buffers(l, 0, plan, format, block, -1); }, {"lag"}));
}

}  // namespace scape::testing::step_memory
