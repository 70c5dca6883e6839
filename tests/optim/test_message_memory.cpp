// SPDX-License-Identifier: Apache-2.0
// The memory of a run without dense steps follows its density.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <vector>

#include "cases/message_memory.hpp"
#include "support/raises.hpp"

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

TEST_CASE("memory that was sized for a lower density is refused") {
  thread_backend::ranks(2, [](auto& comm) {
    constexpr std::int64_t n = 1 << 20;  // so that the messages outweigh the top-k
    layout const l(n, 2, {{.name = "matrix", .length = n, .columns = 64}});
    sparse_optimizer_options low{.density = 0.01, .damping = 1}, high{.density = 0.9, .damping = 1};
    host_buffer const storage(flat::storage_bytes(l, high)), scratch(flat::scratch_bytes(l, low));
    flat opt(comm, l, high, storage.bytes());
    auto weights = initial_weights(n);
    auto const gradient = delays::gradient_at(weights, comm.rank(), 0);
    CHECK(rejects([&] { opt.step({scratch.bytes()}, weights, gradient, {}); }, {"scratch memory"}));
    CHECK(same_bits(weights, initial_weights(n)));

    low.buckets = high.buckets = 3;
    host_buffer const short_storage(flat::storage_bytes(l, low));
    CHECK(rejects([&] { flat(comm, l, high, short_storage.bytes()); }, {"are needed"}));
  });
}

}  // namespace
}  // namespace scape::testing::message_memory
