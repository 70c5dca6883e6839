// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's memory for a collective_problem, on any backend.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/scape.hpp>

#include "backends.hpp"
#include "reference_collectives.hpp"
#include "sweep.hpp"

#if defined(__CUDACC__)
#include <scape/scape.cuh>

#include "captured_graph.cuh"
#include "devices.hpp"
#endif

namespace scape::testing {

template <class Backend>
struct collective_rig {
  using context = typename Backend::context;
  template <class T>
  using vector = typename Backend::template vector<T>;

  typename Backend::communicator& comm;
  collective_problem const& p;
  int rank = comm.rank();
  vector<mask_word> mask = upload(p.mask);
  typename Backend::place place = {};
  std::vector<vector<std::byte>> scratches = {};

  template <class T>
  static vector<T> upload(std::vector<T> const& values) {
    return {values.begin(), values.end()};
  }
  static vector<float> filled(std::int64_t n, float value = 0) {
    return vector<float>(at(n), value);
  }
  [[nodiscard]] std::int64_t own_count() const { return p.plan.counts[at(rank)]; }

  //! A context with exactly so much scratch memory of its own, misaligned and full of rubbish.
  context with_scratch(std::size_t bytes) {
    return place.with(std::span(scratches.emplace_back(bytes + 1, std::byte{0xcb})).subspan(1));
  }
  void synchronize() { scape::synchronize(place.with({}), comm); }

  //! Calls f and waits for its work. On CUDA, `as_graph` captures the work and launches the graph.
  template <class F>
  void run([[maybe_unused]] bool as_graph, F const& f) {
#if defined(__CUDACC__)
    if (as_graph && shares_device()) {
      skip_reasons::get().add("graphs need a device per rank");
    } else if (as_graph && !detail::stages_through_host<typename Backend::communicator>) {
      captured_graph const graph(place.stream.get(), f);
      graph.launch();
      return synchronize();
    }
#endif
    f();
    synchronize();
  }
};

//! Calls body(rig) on every rank.
template <class Backend, class Body>
void with_rigs(int ranks, collective_problem const& problem, Body const& body) {
  Backend::ranks(ranks, [&](auto& comm) {
    collective_rig<Backend> rig{comm, problem};
    body(rig);
  });
}

//! Calls body(rig, format) for edge cases and seeded random problems on 1, 2, 3, 4 and 8 ranks.
//! On the host each problem meets all four formats; on CUDA the formats take turns.
template <class Backend, class Body>
void for_each_problem(Body const& body) {
  for (int const ranks : {1, 2, 3, 4, 8}) {
    if (!Backend::has_ranks(ranks)) continue;
    std::vector<collective_problem> problems = {
        {{0, ranks}, 1}, {{ranks - 1, ranks}, 1}, {{700, ranks}, 0}};
    auto seed = static_cast<unsigned>(101 * ranks);
    for (double const density : {0.1, 1.0, 0.01, 0.6}) {
      ++seed;
      problems.emplace_back(random_layout(seed, ranks, 3000), density, seed);
    }
    Backend::ranks(ranks, [&](auto& comm) {
      sweep points;
      for (std::size_t problem = 0; problem < problems.size(); ++problem) {
        for (auto const format : all_wires) {
          if (Backend::cuda && format != all_wires[(problem + at(ranks)) % std::size(all_wires)])
            continue;
          if (!Backend::cuda && points.skips()) continue;
          INFO("ranks ", ranks, ", problem ", problem, ", format ", static_cast<int>(format));
          collective_rig<Backend> rig{comm, problems[problem]};
          body(rig, format);
        }
      }
    });
  }
}

}  // namespace scape::testing
