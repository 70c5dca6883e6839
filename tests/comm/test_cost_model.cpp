// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <cstdint>
#include <span>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/workspace.hpp>

#include "../bench/scaling/delay_model.hpp"

using doctest::Approx;
using scaling::machine;
using scaling::predict;
using scape::layout;
using scape::sparse_optimizer_options;
using scape::wire;

namespace {

//! 2^-10 s a message, 2^-20 s a byte on the network, 2^-30 s a byte in memory.
machine const slow{.memory_bandwidth = 0x1p30, .network = {.link = {0x1p-10, 0x1p-20}}};

}  // namespace

TEST_CASE("the bytes are those that the optimizer reports") {
  constexpr std::int64_t n = 20'000;
  constexpr int ranks = 3;
  int block_length = 1;
  SUBCASE("elements") {}
  SUBCASE("blocks") { block_length = 16; }
  layout const l(
      n, ranks,
      {{.name = "w", .offset = 0, .length = n / 2},
       {.name = "ln", .offset = n / 2, .length = 70, .policy = scape::span_policy::always},
       {.name = "head", .offset = n / 2 + 70, .length = n - n / 2 - 70, .density = 0.25}},
      {.block_length = block_length});
  for (auto const format :
       {wire::float32, wire::bfloat16, wire::float8, wire::float4, wire::ternary}) {
    for (double const density : {1.0, 0.1, 0.04}) {
      sparse_optimizer_options const options{
          .density = density, .ramp_steps = 0, .max_norm = 1, .format = format};
      scape::step_report last;
      scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
        using optimizer = scape::sparse_optimizer<scape::adams, scape::thread_communicator>;
        scape::host_buffer const storage(optimizer::storage_bytes(l, options));
        scape::host_buffer const scratch(optimizer::scratch_bytes(l, options));
        optimizer opt(comm, l, options, storage.bytes());
        std::vector<float> weights(n), gradient(n, 1.0F);
        for (int step = 0; step < 3; ++step) {
          auto const& report = opt.step(scape::host_context{scratch.bytes()}, std::span(weights),
                                        std::span(gradient), {});
          if (comm.rank() == 0) last = report;
        }
      });
      auto const p = predict({}, l, options);
      CAPTURE(wire_name(format));
      CAPTURE(density);
      CHECK(p.bytes.values == last.bytes.values);
      CHECK(p.bytes.weights == last.bytes.weights);
      CHECK(p.bytes.mask == last.bytes.mask);
      CHECK(p.bytes.control == last.bytes.control);
      CHECK(p.density == last.density);
    }
  }
}

TEST_CASE("a dense step, by hand") {
  // 1024 floats on 4 ranks: 3 messages of 1024 bytes each way, and 3 of 16.
  auto const p = predict(slow, layout(1024, 4),
                         {.density = 1, .format = wire::float32, .master_weights = false});
  CHECK(p.bytes.values == 3072);
  CHECK(p.bytes.weights == 3072);
  CHECK(p.bytes.mask == 0);
  CHECK(p.bytes.control == 48);
  auto const& ms = p.milliseconds;
  CHECK(ms.check == Approx(1e3 * (4 * 1024 * 0x1p-30 + 3 * 0x1p-10 + 48 * 0x1p-20)));
  CHECK(ms.reduce_scatter == Approx(1e3 * ((12.125 * 1024 + 4096) * 0x1p-30 + 6 * 0x1p-10)));
  CHECK(ms.rebuild == Approx(1e3 * (20.125 * 256 + 5 * 1024) * 0x1p-30));
  CHECK(ms.all_gather == Approx(1e3 * ((8.125 * 768 + 3072) * 0x1p-30 + 6 * 0x1p-10)));
  CHECK(ms.select + ms.mask == 0);
  CHECK(p.total() == ms.total());
}

TEST_CASE("compute hides the mask, except at lag 0") {
  layout const l(1 << 16, 4);
  auto const mask = [&](int lag, double compute) {
    auto on = slow;
    on.compute = compute;
    return predict(on, l, {.density = 0.1, .lag = lag}).milliseconds.mask;
  };
  auto const whole = mask(0, 0);
  CHECK(whole > 1e3 * 3 * 0x1p-10);
  CHECK(mask(0, 1) == whole);
  CHECK(mask(1, 0) == whole);
  CHECK(mask(1, whole / 2e3) == Approx(whole / 2));
  CHECK(mask(1, 1) == 0);
}

TEST_CASE("a denser step is never faster, and a norm costs time") {
  for (int const ranks : {1, 8, 64}) {
    layout const l(1'000'000, ranks);
    double last = 0;
    for (double density = 0x1p-10; density < 1; density += 0x1p-6) {
      auto const total = predict(slow, l, {.density = density}).total();
      CHECK(total >= last);
      CHECK(predict(slow, l, {.density = density, .max_norm = 1}).total() > total);
      last = total;
    }
  }
}

TEST_CASE("without a network and without passes, strong scaling is perfect") {
  machine const one{.compute = 64}, share{.compute = 1};
  auto const alone = predict(one, layout(1000, 1), {.density = 0.1});
  auto const many = predict(share, layout(1000, 64), {.density = 0.1});
  CHECK(scaling::speedup(alone, many) == 64);
  CHECK(scaling::scaling_efficiency(alone, many) == 1);
}

TEST_CASE("backward and forward hide dense collectives, but for one bucket each") {
  machine on{.network = {.link = {0, 1e-3}}};  // 3 blocks of 512 bytes take 1536 ms
  auto const exposed = [&](double compute) {
    on.compute = compute;
    return scaling::predict_dense(on, 1024, 4, 2).milliseconds.total();
  };
  CHECK(exposed(0) == Approx(2 * 1536));
  CHECK(exposed(1.5) == Approx(2 * 1536 - 1500));
  CHECK(exposed(100) == Approx(2 * 1536 / 32));
}

TEST_CASE("hierarchical sync divides the all-to-all's time on the link by the ranks per node") {
  machine const on{.network = {.link = {0, 1e-6}, .ranks_per_node = 8}};
  auto const flat = predict(on, layout(1 << 24, 64), {});
  auto const nodes = scaling::predict_hierarchical(on, 1 << 24, 64, {}, {});
  CHECK(flat.milliseconds.reduce_scatter == Approx(8 * nodes.milliseconds.reduce_scatter));
  CHECK(flat.milliseconds.all_gather == Approx(nodes.milliseconds.all_gather));
}

TEST_CASE("a step waits for three trips, for two without clipping, and with a delay for none") {
  machine on{
      .compute = 1, .network = {.way = scaling::route::direct, .round_trip = 2e-3}, .host = true};
  auto const trips = [&](sparse_optimizer_options const& options) {
    return scaling::predict_step(on, 1 << 22, 4, 1, {}, options).milliseconds.total();
  };
  for (int const buckets : {0, 1, 8}) {
    CHECK(trips({.max_norm = 1, .buckets = buckets}) == Approx(3));
    CHECK(trips({.buckets = buckets}) == Approx(2));
    CHECK(trips({.max_norm = 1, .buckets = buckets, .delay = 1}) == 0);
  }
  on.compute = 1e-3;  // hides one trip
  CHECK(trips({.max_norm = 1, .delay = 1}) == Approx(2));
  on.host = false;  // the flags, a second chunk and a delayed mask take their turns
  on.network.way = scaling::route::ring;  // which only ranks that share a node use
  CHECK(trips({.max_norm = 1}) == Approx(4));
  CHECK(trips({.max_norm = 1, .chunks = 2}) == Approx(5));
  CHECK(trips({.max_norm = 1, .delay = 1}) == Approx(3));
  on.compute = 0;  // the mask takes a trip too
  CHECK(trips({.max_norm = 1, .buckets = 8}) == Approx(4));
  CHECK(trips({.max_norm = 1, .chunks = 8, .buckets = 8}) == Approx(11));
}

TEST_CASE("through the host, a step waits for three trips on any ranks and at any length") {
  machine on{.network = {.link = {0, 8e-10}, .through_host = true, .tcp = {.window = 3e6}}};
  for (int const ranks : {4, 16, 128}) {
    for (std::int64_t const elements : {1 << 22, 1 << 29}) {
      for (int const delay : {0, 1}) {
        on.compute = delay == 0 ? 1 : 0;  // hides only an undelayed step's mask
        auto const total = [&](double round_trip) {
          on.network.round_trip = round_trip;
          sparse_optimizer_options const o{
              .max_norm = 1, .buckets = 8, .overlap_forward = true, .delay = delay, .damping = 8};
          return scaling::predict_step(on, elements, ranks, 1, {}, o).total();
        };
        CHECK(total(0.1) - total(0.02) == Approx(3 * 40));
      }
    }
  }
}

TEST_CASE("through the host, each connection carries one window per round trip") {
  scaling::network_cost network{.round_trip = 0.1, .through_host = true, .tcp = {.window = 1e3}};
  CHECK(network.sends(2, 64e3) == Approx(0.05));
  CHECK(network.sends(2, 640e3) == Approx(0.95));
  CHECK(network.sends(33, 10e3) == Approx(0.45));
  CHECK(network.sends(34, 10e3) == Approx(0.95));
  CHECK(network.sends(128, 10e3) == Approx(0.95));
  network.tcp = {};  // Bytes beyond the posted receives wait for the receiver.
  CHECK(network.sends(2, 60e6) == Approx(0.05));
  CHECK(network.sends(2, 70e6) == Approx(0.1));
}

TEST_CASE("a delayed step costs the compute its NCCL kernels, but not its copies over PCIe") {
  // Two ranks exchange 2048 bytes of values and 2048 of changes, at 1 ms a byte.
  machine on{.compute = 10, .network = {.link = {0, 1e-3}, .pcie = 1e-4}, .nccl_contention = 0.25};
  auto const added = [&] {
    sparse_optimizer_options const o{
        .density = 1, .format = wire::float32, .skip_nonfinite = false, .delay = 1};
    return scaling::predict_step(on, 1024, 2, 1, {}, o).milliseconds.total();
  };
  CHECK(added() == Approx(1024));
  on.compute = 1;  // which ends before the transfers, although they slow it
  CHECK(added() == Approx(4096 - 1000));
  on.network.through_host = true;
  CHECK(added() == Approx(4096 + 819.2 - 1000));
  on.compute = 10;
  CHECK(added() == 0);
}

TEST_CASE("with buckets, the backward pass of a delayed step hides the node's reduce-scatter") {
  // Within a node of two ranks, 2^20 bfloat16 values take 1 ms.
  machine on{.compute = 1,
             .network = {.ranks_per_node = 2, .inside = {0, 1e-3 / (1 << 20)}},
             .gradient_bytes = 2};
  auto const phases = [&](int buckets) {
    return scaling::predict_step(on, 1 << 20, 4, 2, {}, {.buckets = buckets, .delay = 1})
        .milliseconds;
  };
  CHECK(phases(0).reduce_scatter == Approx(1));
  CHECK(phases(8).reduce_scatter == Approx(1.0 / 8));
  on.nccl_contention = 0.5;
  on.float_sums = true;
  CHECK(phases(8).reduce_scatter == Approx(2 * (1 + 0.5 * 7) / 8));
  CHECK(phases(8).all_gather == Approx(1));
  on.memory_bandwidth = 1e3 * (1 << 20);
  auto const in_place = phases(8).all_gather;
  on.staged_weights = true;
  CHECK(phases(8).all_gather == Approx(in_place + 4));
}

TEST_CASE("the delay hides neither of damping's kernels") {
  constexpr std::int64_t n = 1 << 22;
  machine on{.compute = 100, .instruction_rate = 1e3 * n};  // 1 ms for an instruction per weight
  auto const added = [&](int local, sparse_optimizer_options const& options) {
    on.network.ranks_per_node = local;
    return scaling::predict_step(on, n, 8, local, {}, options).milliseconds.total();
  };
  auto const both = scaling::intake_instructions + scaling::apply_instructions;
  for (int const delay : {0, 1}) {
    for (int const buckets : {0, 8}) {
      CHECK(added(1, {.buckets = buckets, .delay = delay, .damping = 8}) == Approx(both));
      CHECK(added(4, {.buckets = buckets, .delay = delay, .damping = 16}) == Approx(both / 2));
    }
  }
  on.micro_batches = 3;
  CHECK(added(1, {.buckets = 8, .delay = 1, .damping = 8}) ==
        Approx(both + 2 * scaling::intake_instructions));
}

TEST_CASE("damping's bytes, by hand") {
  machine const on{.memory_bandwidth = 1e3, .weight_bytes = 2, .matrix_rows = 16};
  auto const p =
      predict(on, layout(1024, 4), {.density = 1, .format = wire::float32, .damping = 8});
  CHECK(p.milliseconds.reduce_scatter == Approx((12 + 8.125) * 1024 + 4096));
  CHECK(p.milliseconds.all_gather == Approx(4.125 * 1024 + 8 * 256 + 4096));
  CHECK(p.bytes.mask == 8 * 48 / 32);  // the peers have 48 of 64 columns
}

TEST_CASE("scape's channels are the fewest that leave one batch") {
  for (int const local : {1, 2, 3, 4, 8, 16}) {
    for (int ranks = 2 * local; ranks <= 64; ranks += local) {
      scaling::network_cost network{.ranks_per_node = local,
                                    .channels = scape::detail::one_trip_channels(ranks, local)};
      CHECK(network.batches(ranks) == 1);
      network.channels /= 2;
      CHECK(network.batches(ranks) == (ranks > 8 ? 2 : 1));
    }
  }
}
