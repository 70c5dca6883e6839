// SPDX-License-Identifier: Apache-2.0
// The memory of a run without dense steps follows its density.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <vector>

#include "cases/message_memory.hpp"

namespace scape::testing::message_memory {
namespace {

using flat = sparse_optimizer<adamw, thread_communicator>;

TEST_CASE("memory follows the density in every mode") {
  using nodes = hierarchical_optimizer<adamw, thread_communicator>;
  auto const l = llama_3_8b(16);
  for (int const count : {0, 8}) {
    for (int const delay : {0, 1}) {
      sparse_optimizer_options const o{.buckets = count, .delay = delay, .damping = 8};
      auto warm = o;
      warm.ramp_steps = 100;
      CHECK(per_parameter<flat>(l, o) < per_parameter<flat>(l, warm) - 0.8);
      CHECK(per_parameter<nodes>(l, o, 2) < per_parameter<nodes>(l, warm, 2) - 0.4);
    }
  }
}

TEST_CASE("a flush in pieces allocates no messages, and one without buckets frees them") {
  thread_backend::ranks(2, [](auto& comm) {
    constexpr std::int64_t n = 1 << 16;
    layout const l(n, 2, {{.name = "matrix", .length = n, .columns = 64}});
    for (int const count : {8, 0}) {
      delays::trainer<thread_backend, thread_communicator> r(
          comm, l, {.max_norm = 1, .buckets = count, .delay = 1, .damping = 1});
      auto& extra = detail::internals::of(r.opt).extra;
      std::vector<std::byte> memory;
      std::vector<std::size_t> sizes;
      extra.allocator = [&](std::size_t bytes) {
        memory = std::vector<std::byte>(sizes.emplace_back(bytes));
        return memory.data();
      };
      for (int t = 0; t < 3; ++t) r.step(r.read(), -1, t == 2);
      CHECK(sizes.size() == (count > 0 ? 0 : 2));
      CHECK(memory.empty());
    }
  });
}

TEST_CASE("memory that was sized for a lower density still serves") {
  thread_backend::ranks(2, [](auto& comm) {
    constexpr std::int64_t n = 1 << 14;
    layout const l(n, 2, {{.name = "matrix", .length = n, .columns = 64}});
    for (int const count : {0, 3}) {
      auto const trained = [&](double sized_for) {
        sparse_optimizer_options o{.density = sized_for, .buckets = count, .damping = 1};
        host_buffer const storage(flat::storage_bytes(l, o)), scratch(flat::scratch_bytes(l, o));
        host_context const ctx{scratch.bytes()};
        o.density = 0.9;
        flat opt(comm, l, o, storage.bytes());
        auto weights = initial_weights(n);
        for (int t = 0; t < 3; ++t) {
          auto const gradient = delays::gradient_at(weights, comm.rank(), t);
          opt.set_arguments(ctx, {});
          if (count > 0) buckets::add_tensors(opt, ctx, gradient, buckets::backwards(l));
          count > 0 ? opt.finish_step(ctx, weights) : opt.step(ctx, weights, gradient);
        }
        opt.synchronize(ctx);
        return weights;
      };
      auto const expected = trained(0.9);
      CHECK(same_bits(trained(0.01), expected));
    }
  });
}

}  // namespace
}  // namespace scape::testing::message_memory
