// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Hierarchical sync over NCCL.

#include <scape/hierarchy/nccl.hpp>

#include <cstdlib>
#include <span>

#include <scape/scape.cuh>

#include "cases/hierarchical.hpp"
#include "nccl/nccl_probe.hpp"
#include "nccl/rank_processes.hpp"
#include "support/captured_graph.cuh"
#include "support/killed_save.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing {

TEST_CASE("steps replay from a graph, and run without a host wait in between") {
  if (!nccl_backend::has_ranks(4)) return;
  nccl_probe const probe;
  on_nodes<nccl_backend>(2, 2, [](auto& ranks) {
    auto const l = rig_layout(1403, 4);
    hierarchical_rig<nccl_backend> eager(ranks, l, rig_options(0.1), 1),
        r(ranks, l, rig_options(0.1));
    eager.train_until(1);
    for (int i = 0; i < 2; ++i) eager.opt.step(eager.weights, eager.gradient);
    auto const want = eager.hash();
    r.train_until(1);
    auto const step = [&] { r.opt.step(r.weights, r.gradient); };
    auto* const stream = r.opt.context().stream;
    captured_graph const too_early(stream, [&] {
      CHECK(rejects(step, {"synchronize()"}));
      CHECK(rejects([&] { r.load("unused"); }, {"captured"}));
    });
    r.opt.synchronize();
    captured_graph const graph(stream, step);
    for (int i = 0; i < 2; ++i) {
      graph.launch();
      r.opt.replayed();
    }
    CHECK(r.hash() == want);
  });
  CHECK(probe.all_gathers > 0);
  CHECK(probe.broadcasts == 0);
}

TEST_CASE("a step has at most 16 operations within a node, also for billions of parameters") {
  using collectives = detail::node_collectives<nccl_communicator>;
  constexpr int all_gathers = 3;
  detail::node_parts const gpt{1'820'000'000, 8};
  CHECK(collectives::chunks<float>(gpt) == 7);
  CHECK(collectives::inbox_bytes(gpt) < at(gpt.size));
  for (int const width : {2, 4, 8}) {
    CHECK(collectives::chunks<float>({gpt.size, width}) + all_gathers <= 16);
    for (std::int64_t const billions : {7, 70}) {
      detail::node_parts const parts{billions * 1'000'000'000, width};
      CHECK(collectives::chunks<bfloat16>(parts) + all_gathers <= 16);
    }
  }
  on_nodes<nccl_backend>(1, 4, [&](auto& ranks) {
    hierarchical_rig<nccl_backend> r(ranks, rig_layout(1403, 4), rig_options(0.1));
    r.train_until(1);
    auto& node = ranks.within_node();
    node.gathers = node.exchanges = {};
    node.continued = 0;
    r.train_until(2);
    CHECK(node.gathers.calls + node.exchanges.calls - node.continued ==
          all_gathers + collectives::chunks<float>({1403, 4}));
  });
}

TEST_CASE("a flat optimizer saves and loads 16-bit weights in device memory") {
  temporary_folder const folder;
  on_nodes<nccl_backend>(2, 1, [&](auto& ranks) {
    layout const l(600'000, 2);  // each shard passes through the host in several pieces
    hierarchical_rig<nccl_backend, __nv_bfloat16> r(ranks, l, rig_options(0.1));
    auto flat =
        make_optimizer<adamw>(ranks.between_nodes(), l, rig_options(0.1), r.opt.context().stream);
    checkpoint_directory checkpoints(folder.path);
    auto const want = r.read();
    checkpoints.save(flat.context(), flat, r.weights);
    r.write(r.weights, std::vector<float>(want.size()));
    CHECK(checkpoints.load(flat.context(), flat, r.weights).has_value());
    CHECK(same_bits(r.read(), want));
  });
}

TEST_CASE("a restart from the residuals' mean has the threads' bits") {
  if (!nccl_backend::has_ranks(4)) return;
  auto const restart = []<class Backend>(Backend) {
    temporary_folder const folder;
    std::vector<std::uint64_t> hashes(4);
    on_nodes<Backend>(2, 2, [&](auto& ranks) {
      auto r = resumable_training<Backend>(ranks);
      r.train_until(2);
      r.save(folder.path, saved_residuals::mean);
      CHECK((r.mean_in_rounds() == r.saved_mean()));
      r.load(folder.path);
      r.train_until(3);
      hashes[at(ranks.rank())] = r.hash();
    });
    return hashes;
  };
  CHECK(restart(nccl_backend{}) == restart(thread_backend{}));
}

TEST_CASE("failure: a rank that is killed during a save ends the others, which resume exactly") {
  for (int const width : {2, 4}) {
    if (!nccl_backend::has_ranks(2 * width)) continue;
    temporary_folder const folder;
    setenv("SCAPE_TEST_FOLDER", folder.path.c_str(), 1);
    auto const statuses = run_processes("train", 2 * width, nccl_unique_id());
    CHECK(WTERMSIG(statuses[1]) == SIGKILL);
    CHECK(std::ranges::count(statuses, 0) == 2 * width - 1);
    check_resume<nccl_backend>(width, folder.path);
  }
}

TEST_CASE("process rank" * doctest::skip()) {
  auto const self = this_process();
  REQUIRE(self.size > 0);
  cudaSetDevice(self.rank);
  nccl_communicator job(self.id, self.rank, self.size);
  with_nodes(job, self.size / 2, [](auto& ranks) {
    CHECK_THROWS_AS(train_until_killed<nccl_backend>(ranks, shared_folder()), peer_error);
  });
  job.abort("a rank is gone");
}

}  // namespace scape::testing
