// SPDX-License-Identifier: Apache-2.0
#include "cases/buckets.hpp"

#include <doctest/doctest.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <numeric>
#include <sstream>
#include <stdexcept>
#include <string>
#include <vector>

#include "cases/gradient_lists.hpp"
#include "cases/node_buckets.hpp"
#include "support/allocation_counter.hpp"

namespace scape::testing::buckets {
namespace {

using host_rig = rig<thread_backend>;

TEST_CASE("options that buckets cannot honour are refused") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const refused = [&](sparse_optimizer_options o, std::string const& text) {
      o.ramp_steps = 0;
      return rejects([&] { host_rig const r(comm, model_layout(1), o); }, {text});
    };
    CHECK(refused({.buckets = -1}, "buckets is negative"));
    CHECK(refused({.buckets = max_buckets + 1}, "1025"));
    CHECK(refused({.lag = 0, .buckets = 2}, "a lag of 1 or more"));
    CHECK(refused({.check_agreement = true, .buckets = 2}, "check_agreement"));
    CHECK(refused({.buckets = 2, .residual_format = wire::float8}, "residual_format"));
    CHECK(refused({.residual_format = wire::bfloat16}, "needs buckets"));
    CHECK(refused({.overlap_forward = true}, "needs buckets"));
    CHECK(rejects(
        [&] {
          (void)make_optimizer<published_adams>(comm, model_layout(1),
                                                {.ramp_steps = 0, .buckets = 2});
        },
        {"bounded staleness"}));
  });
}

TEST_CASE("a call out of place is refused, and the step goes on unchanged") {
  thread_backend::ranks(2, [](auto& comm) {
    auto const l = model_layout(2);
    host_rig plain(comm, l, {.ramp_steps = 0}), want(comm, l, {.ramp_steps = 0, .buckets = 4}),
        r(comm, l, {.ramp_steps = 0, .buckets = 4});
    auto const gradient = normal_gradient(9, comm.rank(), 0, l.size());
    auto const of_head = tensor_in(l, head, std::span(gradient));
    take_step(want, gradient, backwards(l));
    auto const state = want.saved();
    auto& opt = r.optimizer;
    opt.set_arguments(r.ctx, {});
    CHECK(rejects([&] { plain.optimizer.add_gradient(r.ctx, head, of_head); }, {"needs options"}));
    CHECK(rejects([&] { r.optimizer.check(r.ctx, r.weights, gradient); }, {"parts of a step"}));
    CHECK(rejects([&] { r.optimizer.reduce(r.ctx, gradient); }, {"parts of a step"}));
    CHECK(rejects([&] { r.optimizer.update(r.ctx, r.weights, gradient); }, {"parts of a step"}));
    opt.add_gradient(r.ctx, head, of_head);
    CHECK(rejects([&] { opt.add_gradient(r.ctx, head, of_head); }, {"'head' has had its last"}));
    CHECK(rejects([&] { opt.add_gradient(r.ctx, 8, of_head); }, {"tensor 8 is not one"}));
    CHECK(rejects([&] { opt.add_gradient(r.ctx, 0, of_head); }, {"'embedding' has 1100", "1664"}));
    CHECK(rejects([&] { (void)r.saved(); }, {"finish the step"}));
    CHECK(rejects([&] { opt.set_arguments(r.ctx, {.gradient_divisor = 2}); }, {"divisor"}));
    CHECK(rejects([&] { opt.set_arguments(r.ctx, {.flush = true}); }, {"flush"}));
    CHECK(rejects([&] { opt.finish_step(r.ctx, std::span(r.weights).first(9)); }, {"weights"}));
    auto rest = backwards(l);
    std::erase(rest, head);
    add_tensors(opt, r.ctx, gradient, rest);
    opt.reduce(r.ctx);
    CHECK(rejects([&] { opt.add_gradient(r.ctx, head, of_head); }, {"in this order"}));
    opt.update(r.ctx, r.weights);
    CHECK(r.saved() == state);

    add_tensors(opt, r.ctx, gradient, backwards(l));
    r.load(state);  // the one way to drop a step
    CHECK(r.saved() == state);
    take_step(r, gradient, backwards(l));
    take_step(want, gradient, backwards(l));
    CHECK(r.state() == want.state());
  });
}

TEST_CASE("ranks with other buckets or weights are refused before a weight changes") {
  thread_backend::ranks(2, [](auto& comm) {
    auto const l = model_layout(2);
    auto const gradient = normal_gradient(9, 0, 0, l.size());
    host_rig a(comm, l, {.ramp_steps = 0, .buckets = 2 + comm.rank()});
    CHECK(rejects([&] { take_step(a, gradient, backwards(l)); }, {"the buckets", "differ"}));
    host_rig b(comm, l, {.ramp_steps = 0, .buckets = 2});
    b.weights[0] += static_cast<float>(comm.rank());
    auto const before = b.weights;
    CHECK(rejects([&] { take_step(b, gradient, backwards(l)); }, {"the weights", "differ"}));
    CHECK(b.weights == before);
  });
}

TEST_CASE("a rank that fails during its backward pass ends the others") {
  auto const l = model_layout(3);
  std::atomic<int> ended = 0;
  auto const train = [&](auto& comm) {
    host_rig r(comm, l, {.ramp_steps = 0, .buckets = 4});
    auto const gradient = normal_gradient(9, comm.rank(), 0, l.size());
    take_step(r, gradient, backwards(l));
    if (comm.rank() == 1) {
      r.optimizer.add_gradient(r.ctx, head, tensor_in(l, head, std::span(gradient)));
      throw std::runtime_error("out of memory");
    }
    auto const before = r.weights;
    ended += raises<peer_error>([&] { take_step(r, gradient, backwards(l)); }, {"rank 1"}) ? 1 : 0;
    CHECK(r.weights == before);
  };
  CHECK_THROWS_WITH(thread_backend::ranks(3, train), "out of memory");
  CHECK(ended == 2);
}

TEST_CASE("a bucket is sent as soon as it and the later ones are complete") {
  thread_backend::ranks(2, [](auto& plain) {
    counting_communicator comm(plain);
    layout const l(1024, 2, {{"a", 0, 256}, {"b", 256, 256}, {"c", 512, 512}});
    auto opt = make_optimizer<adamw>(comm, l, {.ramp_steps = 0, .buckets = 4});
    std::vector<float> weights(1024), gradient(1024, 1);
    auto const sent_after = [&](std::size_t tensor, bool last) {
      add_tensors(opt, opt.context(), gradient, {&tensor, 1}, last);
      return comm.exchanges.calls;
    };
    CHECK(sent_after(2, false) == 0);
    CHECK(sent_after(1, true) == 0);
    CHECK(sent_after(2, true) == 3);
    opt.finish_step(weights);
    CHECK(comm.exchanges.calls == 4);
    auto const before = comm.gathers.calls;
    opt.finish_step(weights);
    CHECK(comm.gathers.calls - before == 3);  // of norm and skip flag, the changes, and the mask
    opt.synchronize();
  });
}

TEST_CASE("at density 1, buckets give the bits of step() with groups, scales and 16-bit weights") {
  layout const l(3000, 3,
                 {{.name = "a", .offset = 0, .length = 1000, .group = 2, .lr_scale = 0.5F},
                  {.name = "b", .offset = 1000, .length = 500, .decay_scale = 0},
                  {.name = "c", .offset = 1500, .length = 1500, .group = 1}});
  std::vector<group_arguments> const groups = {{0.01F, 0.1F}, {0.02F, 0}, {0.03F, 0.2F}};
  thread_backend::ranks(3, [&](auto& comm) {
    host_pool pool(2);
    sparse_optimizer_options o{.density = 1, .format = wire::float32, .master_weights = true};
    auto whole = make_optimizer<adams>(comm, l, o);
    o.buckets = 5;
    auto cut = make_optimizer<adams>(comm, l, o, &pool);
    auto const start = initial_weights(l.size());
    std::vector<bfloat16> want(start.begin(), start.end()), got = want;
    for (int t = 0; t < 3; ++t) {
      auto const gradient = normal_gradient(9, comm.rank(), t, l.size());
      whole.step(want, gradient, {.groups = groups});
      add_tensors(cut, cut.context(), gradient, backwards(l));
      cut.set_arguments({.groups = groups});
      cut.finish_step(got);
    }
    CHECK(same_bits(got, want));
  });
}

TEST_CASE("the warm-up follows ramp_power, and no graph fits a flush") {
  thread_backend::ranks(1, [](auto& comm) {
    layout const l(4096, 1);
    CHECK(rejects([&] { host_rig const r(comm, l, {.ramp_steps = 1, .ramp_power = 0}); },
                  {"ramp_power"}));
    host_rig r(comm, l, {.density = 1.0 / 256, .ramp_steps = 16, .ramp_power = 0.5});
    std::vector<float> const gradient(4096, 1);
    auto const sent = make_vector(18, [&](auto) { return 4096 * r.step(gradient).density; });
    for (auto const root : {0U, 1U, 2U, 3U, 4U}) CHECK(sent[at(root * root)] == 4096 >> 2 * root);
    CHECK(sent[17] == 16);
    r.optimizer.set_arguments(r.ctx, {.flush = true});
    CHECK(!r.optimizer.settled());
    r.optimizer.set_arguments(r.ctx, {});
    CHECK(r.optimizer.settled());
  });
}

TEST_CASE("a hierarchy flushes every part") {
  for (int const buckets : {0, 3}) {
    auto const l = model_layout(4);
    on_nodes<thread_backend>(2, 2, [&](auto& ranks) {
      hierarchical_rig<thread_backend> r(
          ranks, l, {.ramp_steps = 0, .format = wire::float32, .buckets = buckets});
      for (int t = 0; t < 4; ++t) {
        auto const gradient = normal_gradient(1, ranks.rank(), t, l.size());
        r.opt.set_arguments({.flush = t == 3});
        buckets > 0 ? take_node_step(r, gradient, backwards(l)) : r.opt.step(r.weights, gradient);
        auto const residual = r.opt.part_optimizer().residual();
        CHECK((std::ranges::count(residual, 0.0F) == std::ssize(residual)) == (t % 3 == 0));
      }
      r.check_replicas();
    });
  }
}

TEST_CASE("a spike is clipped by its tensor's norm, and the other tensors are not") {
  thread_backend::ranks(1, [](auto& comm) {
    auto o = exact_options(0);
    o.max_norm = 8;
    o.buckets = 2;
    o.format = wire::float32;
    layout const l(512, 1, {{"calm", 0, 256}, {"spike", 256, 256}});
    host_rig r(comm, l, o);
    take_step(r, std::vector<float>(512), backwards(l));
    take_step(r, make_vector(512, [](auto j) { return j < 256 ? 0.25F : 64.0F; }), backwards(l));
    CHECK(r.optimizer.residual().front() == 0.5F * 0.25F);
    CHECK(r.optimizer.residual().back() == 0.5F * 0.5F);
  });
}

TEST_CASE("a bfloat16 residual keeps terms that rounding to nearest would lose") {
  thread_backend::ranks(1, [](auto& comm) {
    auto o = exact_options(0.1);
    o.buckets = 2;
    o.residual_format = wire::bfloat16;
    constexpr std::int64_t n = 4096;
    host_rig r(comm, layout(n, 1), o);
    r.optimizer.add_gradient(r.ctx, 0, std::vector<float>(n, 2), false);
    for (int i = 0; i < 256; ++i)
      r.optimizer.add_gradient(r.ctx, 0, std::vector<float>(n, 0x1p-9F), false);
    double sum = 0;
    for (auto const e : r.optimizer.template residual<bfloat16>())
      sum += double{static_cast<float>(e)};
    CHECK(sum / n == doctest::Approx(1.25).epsilon(0.002));
    CHECK(rejects([&] { (void)r.optimizer.residual(); }, {"is bfloat16"}));
    CHECK(rejects([&] { (void)r.optimizer.template residual<float16>(); }, {"is bfloat16"}));
    host_rig const plain(comm, layout(n, 1), exact_options(0.1));
    CHECK(rejects([&] { (void)plain.optimizer.template residual<bfloat16>(); }, {"is float32"}));
  });
}

TEST_CASE("a steady step with buckets allocates nothing") {
  run_threads(1, [](thread_communicator& comm) {
    auto const l = model_layout(1);
    auto opt = make_optimizer<adamw>(comm, l, {.ramp_steps = 0, .max_norm = 1, .buckets = 4});
    auto weights = initial_weights(l.size());
    auto const gradient = normal_gradient(9, 0, 0, l.size());
    auto const order = backwards(l);
    auto before = allocation_count.load();
    for (int t = 0; t < 4; ++t) {
      before = allocation_count.load();
      add_tensors(opt, opt.context(), gradient, order);
      opt.finish_step(weights);
    }
    CHECK(allocation_count.load() == before);
  });
}

//! 1.8 B parameters, in the order of the forward pass.
layout large_gpt(int ranks) {
  constexpr std::int64_t width = 2304;
  std::vector<parameter_span> spans;
  std::int64_t n = 0;
  auto const add = [&](std::int64_t length, span_policy policy) {
    spans.push_back({.offset = n, .length = length, .policy = policy});
    n += length;
  };
  add(50304 * width, span_policy::sparse);
  for (int layer = 0; layer < 27; ++layer) {
    for (std::int64_t const rows : {3, 1, 4, 4}) {
      add(rows * width * width, span_policy::sparse);
      add((rows + 1) * width, span_policy::always);
    }
  }
  return {n, ranks, spans};
}

TEST_CASE(
    "a 1.8 B model in bfloat16 needs no more than Megatron's 6 + 12 / P bytes per parameter") {
  sparse_optimizer_options const o{
      .ramp_steps = 0, .buckets = 16, .residual_format = wire::bfloat16};
  using flat = sparse_optimizer<adamw, thread_communicator>;
  using nodes = hierarchical_optimizer<adamw, thread_communicator>;
  for (int const ranks : {8, 64}) {
    auto const l = large_gpt(ranks);
    auto const with_model = [&](std::size_t bytes) {  // the weights, and the largest gradient
      auto const model = 2 * (l.size() + l.spans()[0].length);
      return (static_cast<double>(bytes) + static_cast<double>(model)) /
             static_cast<double>(l.size());
    };
    auto const alone = with_model(flat::storage_bytes(l, o) + flat::scratch_bytes(l, o));
    auto const in_nodes = with_model(nodes::storage_bytes(l, o, 8) + nodes::scratch_bytes(l, o, 8));
    INFO(ranks, " ranks: ", alone, " bytes per parameter, in nodes of 8 ", in_nodes);
    CHECK(std::max(alone, in_nodes) <= 6 + 12.0 / ranks);
  }
}

TEST_CASE("within a bucket no message is longer than 1.3 times the mean") {
  for (int const ranks : {8, 64, 1024}) {
    for (double const density : {0.1, 0.01}) {
      double worst = 0;
      for (auto const& l : detail::bucket_layouts(large_gpt(ranks), {}, 16, density)) {
        auto const plan = l.plan(density);
        detail::transfer_sizes const sizes({&l, 0, plan.counts, nullptr}, wire::float4, 0, 0,
                                           false);
        worst = std::max(
            worst, static_cast<double>(sizes.longest * ranks) / static_cast<double>(sizes.total));
      }
      CAPTURE(ranks);
      CAPTURE(density);
      CHECK(worst <= 1.3);
    }
  }
}

TEST_CASE("step() with buckets takes a long table with gaps, and refuses a step that has begun") {
  constexpr std::int64_t count = 2 * detail::batch_tensors + 1, length = 5, n = count * length;
  auto const spans = make_vector(
      count, [](std::int64_t t) { return parameter_span{.offset = t * length, .length = length}; });
  layout const l(n, 2, spans);
  thread_backend::ranks(2, [&](auto& comm) {
    sparse_optimizer_options const o{.ramp_steps = 0, .buckets = 4};
    rig<thread_backend> got(comm, l, o), want(comm, l, o);
    auto gradient = normal_gradient(1, comm.rank(), 0, n);
    auto table =
        make_vector(count, [&](auto t) { return tensor_in(l, at(t), std::span(gradient)); });
    std::ranges::fill(std::exchange(table[7], {}), 0.0F);
    CHECK(rejects([&] { got.step(std::vector<float>(3)); }, {"length of gradient"}));
    for (int t = 0; t < 3; ++t) {
      got.optimizer.step(got.ctx, got.weights, table);
      take_step(want, gradient, backwards(l));
    }
    CHECK(got.state() == want.state());
    got.optimizer.add_gradient(got.ctx, 0, table[0], /*last=*/false);
    CHECK_THROWS_AS(got.optimizer.step(got.ctx, got.weights, table), argument_error);
    CHECK(!got.optimizer.finish_step(got.ctx, got.weights).skipped);
  });
}

}  // namespace
}  // namespace scape::testing::buckets
