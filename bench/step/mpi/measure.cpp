// SPDX-License-Identifier: Apache-2.0
#include "measure.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <functional>
#include <iterator>
#include <span>
#include <thread>
#include <utility>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/gather.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "scaling/cost_model.hpp"
#include "step_function.hpp"

namespace network {
namespace {

using clock = std::chrono::steady_clock;
using scape::host_context;

double milliseconds_since(clock::time_point start) {
  return std::chrono::duration<double, std::milli>(clock::now() - start).count();
}

// Bytes that this host's network interfaces, but the loopback, have received.
double received_bytes() {
  double sum = 0;
  for (auto const& entry : std::filesystem::directory_iterator("/sys/class/net")) {
    if (entry.path().filename() == "lo") continue;
    double bytes = 0;
    std::ifstream(entry.path() / "statistics" / "rx_bytes") >> bytes;
    sum += bytes;
  }
  return sum;
}

class trainer {
 public:
  trainer(scape::mpi_communicator& comm, settings const& s)
      : comm_(&comm), s_(s), weights_(static_cast<std::size_t>(s.elements), 0.1F) {
    auto bits = 12345U + static_cast<std::uint32_t>(comm.rank());
    for (std::int64_t j = 0; j < s.elements; ++j) {
      bits = bits * 1664525U + 1013904223U;
      gradient_.push_back(static_cast<float>(bits >> 8U) * 0x1p-24F - 0.5F);
    }
  }

  // The dense runs and the sparse ones.
  void run(std::function<void(measurement const&)> const& done) {
    auto on = calibrated();
    scape::layout const layout(s_.elements, comm_->size());
    auto const time = [&](std::string name, scape::sparse_optimizer_options const& options,
                          bool masks = true) {
      on.compute = s_.compute / 1e3;
      auto m = steps(masks ? make_step(*comm_, layout, options)
                           : make_step_without_masks(*comm_, layout, options),
                     options.lag);
      m.link = s_.link;
      m.hosts = comm_->size();
      m.elements = s_.elements;
      m.run = std::move(name);
      m.density = options.density;
      m.compute = s_.compute;
      m.predicted = predict(on, layout, options).total();
      m.latency = on.network.link.latency;
      m.bandwidth = 1 / on.network.link.inverse_bandwidth;
      return m;
    };
    scape::sparse_optimizer_options dense{
        .density = 1, .ramp_steps = 0, .format = scape::wire::float32};
    if (auto const share = s_.old.compute_share; share > 0) {
      // Step = compute + rest, and compute is to be that share of it.
      s_.compute = time("", dense).step * share / (1 - share);
    }
    done(time("dense fp32", dense));
    dense.format = scape::wire::bfloat16;
    done(time("dense bf16", dense));
    for (auto const density : s_.densities) {
      scape::sparse_optimizer_options sparse{
          .density = density, .ramp_steps = 0, .format = scape::wire::float4};
      s_.old.apply(sparse);
      bool const masks = s_.old.gathers_masks();
      auto const* const suffix = masks ? "" : " without mask gather";
      done(time(fmt::format("SCAPE {:.6g} %{}", 100 * density, suffix), sparse, masks));
    }
  }

 private:
  measurement steps(step_function const& optimizer_step, int lag) {
    host_context const ctx;
    auto const step = [&] {
      if (s_.compute > 0) {
        std::this_thread::sleep_for(std::chrono::duration<double, std::milli>(s_.compute));
      }
      return optimizer_step(weights_, gradient_);
    };
    // The first steps are dense; the one after the next finds out how many the time allows.
    for (int t = 0; t <= std::max(lag, 1); ++t) step();
    auto const one = clock::now();
    step();
    auto const slowest = std::ranges::max(scape::gather(ctx, *comm_, milliseconds_since(one)));
    auto const count = static_cast<int>(
        std::clamp<double>(1e3 * s_.seconds / slowest, std::min(3, s_.steps), s_.steps));

    auto const before = received_bytes();
    measurement own;
    std::vector<double> times;
    for (int t = 0; t < count; ++t) {
      auto const start = clock::now();
      auto const& report = step();
      times.push_back(milliseconds_since(start));
      auto const& ms = report.milliseconds;
      std::array<double, 6> const phases = {ms.check,   ms.mask,       ms.reduce_scatter,
                                            ms.rebuild, ms.all_gather, ms.select};
      for (std::size_t i = 0; i < phases.size(); ++i) own.phases[i] += phases[i];
      own.wire += static_cast<double>(report.bytes.total());
    }
    own.counted = received_bytes() - before;

    measurement result;
    std::vector<double> all;  // of each step on each rank: a rank's add up to the run's time
    for (auto const time : times) {
      std::ranges::copy(scape::gather(ctx, *comm_, time), std::back_inserter(all));
    }
    std::ranges::nth_element(all, all.begin() + std::ssize(all) / 2);
    result.step = all[all.size() / 2];
    std::array<double, 8> sums = {};
    std::ranges::copy(own.phases, sums.begin());
    sums[6] = own.wire;
    sums[7] = own.counted;
    for (auto const& rank : scape::gather(ctx, *comm_, sums)) {
      for (std::size_t i = 0; i < 6; ++i) result.phases[i] += rank[i] / (count * comm_->size());
      result.wire += rank[6] / (count * comm_->size());
      result.counted += rank[7] / (count * comm_->size());
    }
    return result;
  }

  // Latency and bandwidth of the network, and the machine's while all ranks use it: the bytes of a
  // step of a rank alone, as the model counts them, over the time of its phases.
  scaling::machine calibrated() {
    scaling::machine on{.memory_bandwidth = 1e3};  // a byte per millisecond
    auto const way = scaling::route::direct;
    on.network.way = way;
    // The largest ones are beyond what a link's queues take at once.
    on.network.link = scaling::calibrate({}, *comm_, way, {1 << 8, 1 << 18, 1 << 20, 1 << 24}, 3);
    scape::layout const alone(s_.elements, 1);
    scape::self_communicator self;
    using optimizer = scape::sparse_optimizer<scape::adams, scape::self_communicator>;
    scape::sparse_optimizer_options const options{.density = 0.1, .ramp_steps = 0};
    scape::host_buffer const storage(optimizer::storage_bytes(alone, options));
    scape::host_buffer const scratch(optimizer::scratch_bytes(alone, options));
    optimizer local(self, alone, options, storage.bytes());
    // Of all elements, and of the own shard.
    auto const phases = [](scape::step_milliseconds const& ms) {
      return std::array{ms.check + ms.reduce_scatter, ms.rebuild + ms.select};
    };
    std::array<std::vector<double>, 2> times;
    auto weights = weights_;
    for (int t = 0; t < 7; ++t) {
      static_cast<void>(scape::gather({}, *comm_, t));
      auto const& report =
          local.step({scratch.bytes()}, std::span(weights), std::span(gradient_), {});
      auto const all = scape::gather({}, *comm_, phases(report.milliseconds));
      if (t < 2) continue;  // before the first mask
      for (std::size_t i = 0; i < times.size(); ++i) {
        for (auto const& rank : all) times[i].push_back(rank[i]);
      }
    }
    for (auto& t : times) std::ranges::nth_element(t, t.begin() + std::ssize(t) / 2);
    auto const median = [&](std::size_t i) { return times[i][times[i].size() / 2]; };
    auto const least = phases(predict(on, alone, options).milliseconds);
    on.memory_bandwidth *= least[0] / median(0);
    on.shard_slowdown = median(1) / least[1] * least[0] / median(0);
    return on;
  }

  scape::mpi_communicator* comm_;
  settings s_;
  std::vector<float> weights_, gradient_;
};

}  // namespace

void measure(scape::mpi_communicator& comm, settings const& s,
             std::function<void(measurement const&)> const& done) {
  trainer(comm, s).run(done);
}

}  // namespace network
