// SPDX-License-Identifier: Apache-2.0
#include "measure.hpp"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>
#include <filesystem>
#include <format>
#include <fstream>
#include <functional>
#include <iterator>
#include <span>
#include <utility>
#include <vector>

#include <scape/comm/self.hpp>
#include <scape/gather.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "scaling/calibration.hpp"
#include "scaling/delay_model.hpp"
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

std::vector<scape::sparse_optimizer_options> sparse_runs(settings const& s) {
  std::vector<scape::sparse_optimizer_options> runs;
  for (auto const density : s.densities) {
    for (auto const delay : s.delays) {
      for (auto const max_norm : s.max_norms) {
        for (auto const buckets : s.buckets) {
          runs.push_back({.density = density,
                          .ramp_steps = 0,
                          .max_norm = static_cast<float>(max_norm),
                          .buckets = static_cast<int>(buckets),
                          .delay = static_cast<int>(delay)});
        }
      }
    }
  }
  return runs;
}

std::string name_of(scape::sparse_optimizer_options const& o) {
  auto name = std::format("SCAPE {:.6g} %", 100 * o.density);
  if (o.delay > 0) name += std::format(" delay={}", o.delay);
  if (o.max_norm > 0) name += std::format(" max_norm={}", o.max_norm);
  if (o.buckets > 0) name += std::format(" buckets={}", o.buckets);
  return name;
}

// With a tensor per bucket.
scape::layout layout_of(std::int64_t elements, int ranks, int buckets) {
  auto const count = std::clamp<std::int64_t>(buckets, 1, elements);
  std::vector<scape::parameter_span> tensors;
  for (std::int64_t t = 0; t < count; ++t) {
    auto const begin = elements * t / count, end = elements * (t + 1) / count;
    tensors.push_back({.name = std::to_string(t), .offset = begin, .length = end - begin});
  }
  return {elements, ranks, std::move(tensors)};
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
    auto const time = [&](std::string name, scape::sparse_optimizer_options const& options) {
      auto const layout = layout_of(s_.elements, comm_->size(), options.buckets);
      on.compute = s_.compute / 1e3;
      auto m = steps(make_step(*comm_, layout, options), options.lag);
      m.link = s_.link;
      m.hosts = comm_->size();
      m.elements = s_.elements;
      m.run = std::move(name);
      m.density = options.density;
      m.compute = s_.compute;
      m.predicted = predict_step(on, s_.elements, m.hosts, 1, {}, options).total();
      m.latency = on.network.round_trip / 2;
      m.bandwidth = 1 / on.network.link.inverse_bandwidth;
      return m;
    };
    scape::sparse_optimizer_options dense{
        .density = 1, .ramp_steps = 0, .format = scape::wire::float32, .master_weights = false};
    done(time("dense fp32", dense));
    dense.format = scape::wire::bfloat16;
    done(time("dense bf16", dense));
    for (auto const& sparse : sparse_runs(s_)) done(time(name_of(sparse), sparse));
  }

 private:
  measurement steps(step_function const& optimizer_step, int lag) {
    host_context const ctx;
    auto const step = [&] { return optimizer_step(weights_, gradient_, milliseconds(s_.compute)); };
    // The first steps are dense, and it takes a few to notice a long link. The one after them finds
    // out how many the time allows.
    for (int t = 0; t <= std::max(lag, 3); ++t) step();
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
      std::array const phases = {ms.wait - ms.transfer, ms.transfer};
      for (std::size_t i = 0; i < phases.size(); ++i) own.phases[i] += phases[i];
      own.wire += static_cast<double>(report.bytes.total());
    }
    own.counted = received_bytes() - before;

    measurement result;
    // Means of two steps in a row, since on a long link the ranks take turns at being ahead.
    std::vector<double> all;
    for (std::size_t t = 0; t < times.size(); ++t) {
      auto const time = (times[t] + times[(t + 1) % times.size()]) / 2;
      std::ranges::copy(scape::gather(ctx, *comm_, time), std::back_inserter(all));
    }
    std::ranges::nth_element(all, all.begin() + std::ssize(all) / 2);
    result.step = all[all.size() / 2];
    std::array<double, 4> sums = {};
    std::ranges::copy(own.phases, sums.begin());
    sums[2] = own.wire;
    sums[3] = own.counted;
    for (auto const& rank : scape::gather(ctx, *comm_, sums)) {
      for (std::size_t i = 0; i < 2; ++i) result.phases[i] += rank[i] / (count * comm_->size());
      result.wire += rank[2] / (count * comm_->size());
      result.counted += rank[3] / (count * comm_->size());
    }
    return result;
  }

  // Seconds. Ranks leave a barrier up to a trip apart, which calibrate() counts as latency. It
  // cancels over two all-gathers in a row.
  double round_trip() {
    std::array<double, 5> seconds = {};
    for (auto& pair : seconds) {
      auto const start = clock::now();
      for (int i = 0; i < 2; ++i) static_cast<void>(scape::gather({}, *comm_, i));
      pair = milliseconds_since(start) / 1e3;
    }
    std::ranges::sort(seconds);
    return seconds[seconds.size() / 2];
  }

  // Latency and bandwidth of the network, and the machine's while all ranks use it: the bytes of a
  // step of a rank alone, as the model counts them, over the time of its phases.
  scaling::machine calibrated() {
    // A byte per millisecond. The compute is a sleep, so nothing contends with it.
    scaling::machine on{.memory_bandwidth = 1e3, .contention = 0, .host = true};
    on.network.way = scaling::route::direct;
    // The largest ones are beyond what a link's queues take at once.
    on.network.link = scaling::calibrate(*comm_, {1 << 8, 1 << 18, 1 << 20, 1 << 24}, 3);
    on.network.link.latency = 0;
    on.network.round_trip = round_trip();
    scape::layout const alone(s_.elements, 1);
    scape::self_communicator self;
    using optimizer = scape::sparse_optimizer<scape::adams, scape::self_communicator>;
    scape::sparse_optimizer_options const options{.density = 0.1, .ramp_steps = 0};
    scape::host_buffer const storage(optimizer::storage_bytes(alone, options));
    scape::host_buffer const scratch(optimizer::scratch_bytes(alone, options));
    optimizer local(self, alone, options, storage.bytes());
    // Of all elements, and of the own shard.
    auto const phases = [](scaling::phase_milliseconds const& ms) {
      return std::array{ms.check + ms.reduce_scatter, ms.rebuild + ms.select};
    };
    std::array<std::vector<double>, 2> times;
    auto weights = weights_;
    for (int t = 0; t < 7; ++t) {
      static_cast<void>(scape::gather({}, *comm_, t));
      host_context const ctx{scratch.bytes()};
      auto const start = clock::now();
      local.check(ctx, std::span(weights), std::span(gradient_));
      local.reduce(ctx, std::span(gradient_));
      auto const first = milliseconds_since(start);
      local.update(ctx, std::span(weights), std::span(gradient_));
      auto const second = milliseconds_since(start) - first;
      auto const all = scape::gather({}, *comm_, std::array{first, second});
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
