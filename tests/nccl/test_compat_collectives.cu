// SPDX-License-Identifier: Apache-2.0
//! @file
//! The typed and fused forms of the primitives, and hierarchical_communicator, over NCCL.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstdint>

#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>
#include <scape/step_memory.hpp>

#include "compat/cases/hierarchical_communicator.hpp"
#include "compat/cases/moment_rebuild.hpp"
#include "compat/cases/sparse_collectives.hpp"
#include "support/optimizer_rig.hpp"

namespace scape::testing {

TEST_CASE("the primitives compose on streams") {
  if (!nccl_backend::has_ranks(2)) return;
  constexpr std::int64_t n = 1183;
  layout const l(n, 2, layout_options{.balance = 1});
  auto const plan = l.plan(1);
  auto const words = detail::trained_mask(l);
  nccl_backend::ranks(2, [&](auto& comm) {
    auto o = exact_options(1);
    o.lag = 0;
    optimizer_rig<nccl_backend, adamw> whole(comm, l, o);
    auto const& ctx = whole.ctx;
    using memory_type = step_memory<cuda_context>;
    device_buffer const memory(memory_type::bytes(l, comm.rank(), o.format));
    memory_type step(l, comm.rank(), o.format, {o.beta1, o.beta2, o.epsilon}, memory.bytes());
    auto const first = l.begin(comm.rank()), own = l.shard_size(comm.rank());
    nccl_backend::vector<float> residual(at(n)), m(at(own)), v(at(own)), rest(at(own));
    nccl_backend::vector<std::uint16_t> age(at(own));
    nccl_backend::vector<group_arguments> const group(1);
    nccl_backend::vector<mask_word> const mask(words.begin(), words.end());
    nccl_backend::vector<float> weights(whole.weights), gradient(at(n));
    for (int t = 0; t < 5; ++t) {
      auto const values = normal_gradient(5, comm.rank(), t, n);
      std::ranges::copy(values, gradient.begin());
      auto const now = step.next(ctx, mask.data(), plan);
      auto const received = sparse_reduce_scatter(ctx, comm, now, gradient.data(), residual.data(),
                                                  age.data(), step.buffers());
      single_buffer_moment_rebuild<adamw>(
          ctx, now, received, group.data(), {m.data(), v.data(), age.data(), rest.data()},
          gradient.data() + first, weights.data() + first, step.buffers().returned.data());
      sparse_all_gather(ctx, comm, now, step.buffers(), weights.data());
      comm.synchronize(ctx);
      whole.step(values);
      CHECK(same_bits(whole.weights, weights));
    }
  });
}

}  // namespace scape::testing
