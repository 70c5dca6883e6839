// SPDX-License-Identifier: Apache-2.0
// The optimizer's cases on devices, and what only steps on streams have: the host's bits, graphs,
// and that they never touch the host. One program, for most of a compilation are the same kernels.
#include <scape/optim/sparse_optimizer.cuh>

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <string>
#include <vector>

#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>

#include "cases/checkpoint.hpp"
#include "cases/lagged_mask_allgather.hpp"
#include "cases/sparse_optimizer.hpp"
#include "cases/step_shapes.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/runtime_calls.hpp"
#include "support/sweep.hpp"
#include "support/thread_backend.hpp"

#include "hierarchical.cuh"
#include "owned_memory.cuh"
#include "pytorch.cuh"
#include "ranges.cuh"
#include "readme.cuh"  // the manual's blocks of CUDA code
#include "step_kernels.cuh"

namespace {

using namespace scape::testing;
using namespace scape;

constexpr std::int64_t n = 1183;

layout model(int ranks) {
  return {n,
          ranks,
          {{.name = "w", .offset = 0, .length = 700},
           {.name = "b", .offset = 700, .length = 33, .policy = span_policy::always, .group = 1},
           {.name = "f", .offset = 733, .length = 50, .policy = span_policy::frozen},
           {.name = "o", .offset = 783, .length = 400, .density = 0.3}},
          layout_options{.alignment = 1, .balance = 0.1}};
}

sparse_optimizer_options options_of(int lag, wire format = wire::float4) {
  sparse_optimizer_options o;
  o.ramp_steps = 3;
  o.max_norm = 1;
  o.lag = lag;
  o.format = format;
  return o;
}

//! The learning rates of a step.
step_arguments arguments_of(int t) { return {.lr = 0.01F * static_cast<float>(1 + t)}; }

std::vector<float> gradient_of(int rank, int t) {
  auto gradient = normal_gradient(5, rank, t, n);
  if (t == 2 || t == 9) gradient[3] = std::numeric_limits<float>::infinity();
  return gradient;
}

//! Weights and saved state of every rank.
template <class Backend, class Rule>
std::vector<std::string> files_of(int ranks, sparse_optimizer_options const& o) {
  std::vector<std::string> files(at(ranks));
  Backend::ranks(ranks, [&](auto& comm) {
    optimizer_rig<Backend, Rule> r(comm, model(ranks), o);
    for (int t = 0; t < 7; ++t) r.step(gradient_of(comm.rank(), t), arguments_of(t));
    auto& file = files[at(comm.rank())] = r.saved();
    file.append(reinterpret_cast<char const*>(r.weights.data()), at(n) * sizeof(float));
  });
  return files;
}

void check(cudaError_t error) { detail::check_cuda(error, "test", "a call"); }

TEST_CASE("check_agreement is refused on streams") {
  nccl_backend::ranks(1, [](nccl_communicator& comm) {
    sparse_optimizer_options const o{.ramp_steps = 0, .check_agreement = true};
    CHECK(rejects([&] { optimizer_rig<nccl_backend, adamw> const r(comm, model(1), o); },
                  {"check_agreement", "host"}));
  });
}

}  // namespace

TEST_CASE("weights and files have the host's bits") {
  sweep points;
  for (int const ranks : {1, 2, 3}) {
    if (!nccl_backend::has_ranks(ranks)) continue;
    auto const compare = [&]<class Rule>(Rule, sparse_optimizer_options const& o) {
      if (points.skips()) return;
      CHECK(files_of<nccl_backend, Rule>(ranks, o) == files_of<thread_backend, Rule>(ranks, o));
    };
    compare(adams(), options_of(1));
    compare(adamw(), options_of(0, wire::float32));
    compare(adamw(), options_of(2, wire::bfloat16));
    compare(adams(), options_of(3, wire::float8));
  }
}

TEST_CASE("captured steps replay with the bits of enqueued ones") {
  for (int const lag : {0, 1, 2}) {
    nccl_backend::ranks(2, [&](auto& comm) {
      optimizer_rig<nccl_backend, adams> eager(comm, model(2), options_of(lag)),
          graphs(comm, model(2), options_of(lag));
      auto& optimizer = graphs.optimizer;
      auto const& ctx = graphs.ctx;
      nccl_backend::vector<float> gradient(at(n));
      std::span<float const> const g(gradient);
      std::span const weights(graphs.weights);
      auto const capture = [&](auto const& f) {
        cudaGraph_t graph = nullptr;
        check(cudaStreamBeginCapture(ctx.stream, cudaStreamCaptureModeThreadLocal));
        f();
        check(cudaStreamEndCapture(ctx.stream, &graph));
        return graph;
      };
      int t = 0;
      auto const give = [&] {  // to both
        auto const values = gradient_of(comm.rank(), t);
        std::ranges::copy(values, gradient.begin());
        eager.step(values, arguments_of(t));
      };
      auto const early = capture([&] {
        CHECK(rejects([&] { optimizer.step(ctx, weights, g); }, {"captured", "settled"}));
        CHECK(rejects([&] { optimizer.synchronize(ctx); }, {"captured"}));
        CHECK(rejects([&] { optimizer.set_arguments(ctx, {}); }, {"graph"}));
      });
      cudaGraphDestroy(early);
      for (; !optimizer.settled() || t < 1; ++t) {
        give();
        optimizer.step(ctx, weights, g, arguments_of(t));
        optimizer.synchronize(ctx);
      }
      std::vector<cudaGraphExec_t> captured(at(optimizer.slots()));
      for (std::size_t s = 0; s < captured.size(); ++s) {
        auto const slot = at(optimizer.slot());
        auto const graph = capture([&] { optimizer.step(ctx, weights, g); });
        check(cudaGraphInstantiate(&captured[slot], graph, 0));
        cudaGraphDestroy(graph);
      }
      for (int const last = t + 10; t < last;) {
        give();
        optimizer.set_arguments(ctx, arguments_of(t));
        check(cudaGraphLaunch(captured[at(optimizer.slot())], ctx.stream));
        optimizer.replayed();
        optimizer.synchronize(ctx);
        CHECK(eager.state() == graphs.state());
        CHECK(optimizer.report(ctx).step == t);
        if (++t % 3 != 0) continue;
        give();  // a step without a graph between them
        optimizer.step(ctx, weights, g, arguments_of(t));
        if (lag > 0) CHECK(rejects([&] { return optimizer.slot(); }, {"synchronize"}));
        optimizer.synchronize(ctx);
        CHECK(eager.state() == graphs.state());
        ++t;
      }
      for (auto const graph : captured) cudaGraphExecDestroy(graph);
    });
  }
}

TEST_CASE("after the first steps a step neither allocates nor waits nor reads device memory") {
  for (int const lag : {0, 1, 2}) {
    nccl_backend::ranks(2, [&](auto& comm) {
      optimizer_rig<nccl_backend, adamw> r(comm, model(2), options_of(lag));
      nccl_backend::vector<float> const gradient(at(n), 0.5F);
      auto const steps = [&](int count) {
        for (int t = 0; t < count; ++t) {
          r.optimizer.step(r.ctx, std::span(r.weights), std::span(gradient), {.lr = 0.01F});
        }
      };
      while (!r.optimizer.settled()) steps(1);
      steps(2);
      r.optimizer.synchronize(r.ctx);
      auto const before = calls_of_thread;
      steps(3);  // who gets 16 operations ahead of the device has to wait
      auto const after = calls_of_thread;
      CHECK(after.allocations == before.allocations);
      CHECK(after.waits == before.waits);
      CHECK(after.reads == before.reads);
      static_cast<void>(r.state());
      CHECK(calls_of_thread.waits > after.waits);  // the counters count
      CHECK(calls_of_thread.reads > after.reads);
    });
  }
}

TEST_CASE_TEMPLATE("16-bit weights are those of a float training, rounded", Weight, __nv_bfloat16,
                   __half, bfloat16) {
  check_16_bits<nccl_backend, Weight, float>();
}
