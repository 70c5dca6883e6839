// SPDX-License-Identifier: Apache-2.0
//! @file
//! Arguments of wrong types. Each call gives one error, a static_assert that names the right types.

#include <cstdint>
#include <list>
#include <span>
#include <vector>

#include <scape/scape.hpp>

void wrong_types(scape::self_communicator& comm, scape::layout const& l,
                 scape::send_plan const& plan, std::span<scape::mask_word> mask, std::span<float> x,
                 scape::rebuild_schedule<scape::host_context>& schedule) {
  scape::host_context const ctx{};
  constexpr auto format = scape::wire::float4;
  auto optimizer = scape::make_optimizer<scape::adamw>(comm, l, {});
  std::vector<double> doubles;
  std::vector<int> integers;
  std::vector<long> longs;
  std::vector<float> const constant;
  std::list<float> const list;
  optimizer.step(doubles, x, {});                                          // one error
  optimizer.step(x, list, {});                                             // one error
  optimizer.step(constant, x);                                             // one error
  sparse_reduce_scatter(ctx, comm, l, plan, mask, doubles, x, format);     // one error
  sparse_all_reduce(ctx, comm, l, plan, mask, x.data(), x, 1, x, format);  // one error
  sparse_all_gather(ctx, comm, l, plan, mask, x, integers, format);        // one error
  scape::single_buffer_moment_rebuild<scape::adamw>(ctx, schedule, mask, x, {}, {},
                                                    longs);  // one error
  partitioned_topk_mask(
      ctx, l, plan, 0, [](std::int64_t) { return 1.0; }, mask);  // one error
}
