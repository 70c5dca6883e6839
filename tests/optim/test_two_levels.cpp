// SPDX-License-Identifier: Apache-2.0
//! Dense within nodes and sparse between them, over two communicators: docs/cpp/sites.md.
#include <doctest/doctest.h>

#include <cmath>
#include <cstddef>
#include <limits>
#include <span>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/gather.hpp>

#include "support/optimizer_rig.hpp"
#include "support/thread_backend.hpp"

namespace two_level_cases {
namespace {

using namespace scape::testing;

constexpr int nodes = 2, places = 2, n = 400, part = n / places;

scape::sparse_optimizer_options options() {
  auto o = exact_options(1);
  o.format = scape::wire::float32;
  o.max_norm = 0.5;
  return o;
}

//! What all ranks of a node have of a value, added up.
void add_within(scape::thread_communicator& node, double& sum) {
  auto const all = scape::gather(scape::host_context{}, node, sum);
  sum = all[0] + all[1];
}

}  // namespace

TEST_CASE("two levels of ranks clip and skip like one") {
  auto const gradient = [](int rank, int t) {
    auto g = normal_gradient(5, rank, t, n);
    if (t == 3 && rank == 2) g[7] = std::numeric_limits<float>::infinity();
    return g;
  };
  std::vector<std::vector<float>> flat;  // by step
  scape::run_threads(nodes * places, [&](scape::thread_communicator& comm) {
    optimizer_rig<thread_backend, scape::adamw> r(comm, {n, comm.size()}, options());
    for (int t = 0; t < 6; ++t) {
      CHECK(r.step(gradient(comm.rank(), t), {.lr = 0.01F}).skipped == (t == 3));
      if (comm.rank() == 0) flat.push_back(r.weights);
    }
  });

  scape::thread_group within[nodes] = {scape::thread_group(places), scape::thread_group(places)};
  scape::thread_group between[places] = {scape::thread_group(nodes), scape::thread_group(nodes)};
  scape::run_threads(nodes * places, [&](scape::thread_communicator& comm) {
    auto const node = at(comm.rank() / places), place = at(comm.rank() % places);
    auto mates = within[node].communicator(static_cast<int>(place));
    auto peers = between[place].communicator(static_cast<int>(node));
    optimizer_rig<thread_backend, scape::adamw> r(peers, {part, nodes}, options());
    auto const first = initial_weights(n);
    auto const begin = place * part;
    r.set_weights(
        {first.begin() + static_cast<int>(begin), first.begin() + static_cast<int>(begin + part)});
    for (int t = 0; t < 6; ++t) {
      std::vector<float> sum(part);  // a reduce-scatter within the node
      for (std::size_t i = 0; i < places; ++i) {
        auto const g = gradient(static_cast<int>(node * places + i), t);
        for (std::size_t j = 0; j < part; ++j) sum[j] += g[begin + j];
      }
      auto& opt = r.optimizer;
      opt.set_arguments(r.ctx, {.gradient_divisor = places});
      opt.arguments()[0].lr = 0.01F;
      opt.check(r.ctx, std::span(r.weights), std::span(sum));
      add_within(mates, *opt.sums().nonfinite);
      opt.reduce(r.ctx, std::span(sum));
      add_within(mates, *opt.sums().squared_norm);
      CHECK(opt.update(r.ctx, std::span(r.weights), std::span(sum)).skipped == (t == 3));
      for (std::size_t j = 0; j < part; ++j) {
        CHECK(std::abs(r.weights[j] - flat[at(t)][begin + j]) < 1e-6);
      }
    }
  });
}

}  // namespace two_level_cases
