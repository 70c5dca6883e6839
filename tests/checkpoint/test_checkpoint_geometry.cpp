// SPDX-License-Identifier: Apache-2.0
// A checkpoint loads whole with other buckets, nodes and types of the residual.
#include <doctest/doctest.h>

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <istream>
#include <list>
#include <span>
#include <sstream>
#include <string>
#include <vector>

#include "support/bucket_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/sweep.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"

namespace scape::testing::checkpoint_geometry {
namespace {

using rig = hierarchical_rig<thread_backend>;

//! With one rank per node, the files are those of a flat job.
struct job {
  int nodes, width, buckets;
  wire residual = wire::float32;

  template <class F>
  void run(F const& f) const {
    on_nodes<thread_backend>(nodes, width, [&](auto& ranks) {
      rig r(ranks, buckets::model_layout(nodes * width),
            {.ramp_steps = 0, .lag = 2, .buckets = buckets, .residual_format = residual});
      f(r);
    });
  }
  void step(rig& r) const {
    auto const& l = r.opt.parameters();
    auto const gradient = integer_gradient(3, r.ranks.node(), r.opt.calls(), l.size());
    if (buckets == 0) return static_cast<void>(r.step(gradient));
    r.opt.set_arguments({.groups = std::span(rig_groups).first(1)});
    r.write(r.gradient, gradient);
    buckets::add_tensors(r.opt, r.opt.context(), r.gradient, buckets::backwards(l));
    r.opt.finish_step(r.weights);
  }
};

TEST_CASE("a checkpoint that has passed through another geometry is bitwise the same") {
  sweep points;
  // The residuals of the nodes stay apart if the other job has twice as many, or as many.
  auto const check = [&](job const& a, job const& b) {
    if (points.skips()) return;
    INFO(a.width, " per node and ", a.buckets, " buckets, through ", b.width, " and ", b.buckets);
    temporary_folder const there, back;
    std::vector<std::uint64_t> want(at(a.nodes * a.width));
    std::vector<std::string> files(at(b.nodes * b.width));
    a.run([&](rig& r) {
      for (int t = 0; t < 4; ++t) a.step(r);
      r.save(there.path);
      want[at(r.ranks.rank())] = r.hash();
    });
    b.run([&](rig& r) {
      r.load(there.path);
      r.save(back.path);
      files[at(r.ranks.rank())] = r.saved();
      for (int t = 0; t < 3; ++t) b.step(r);  // under the loaded masks, and after them
      r.check_replicas();
    });
    a.run([&](rig& r) {
      r.load(back.path);
      CHECK(r.hash() == want[at(r.ranks.rank())]);
      a.step(r);
      r.opt.synchronize();
      r.load(back.path);
      std::list<std::istringstream> streams(files.begin(), files.end());
      std::vector<std::istream*> all;
      for (auto& stream : streams) all.push_back(&stream);
      r.opt.load(all);
      CHECK(r.hash() == want[at(r.ranks.rank())]);
    });
  };
  check({2, 2, 3}, {2, 3, 0});
  check({2, 1, 0}, {2, 1, 4});
  check({2, 1, 4}, {4, 1, 7});
  check({2, 1, 0}, {2, 2, 0});
  check({1, 3, 0}, {2, 2, 5});
  check({2, 2, 2}, {2, 2, 5});
  check({2, 1, 3, wire::bfloat16}, {2, 2, 0});
  check({2, 2, 1, wire::bfloat16}, {2, 1, 2, wire::bfloat16});
}

TEST_CASE("at density 1 a run that changes its geometry at every step is the unchanged run") {
  temporary_folder const place;
  layout const tensors(1500, 1, {{"a", 0, 700}, {"b", 700, 800}});
  auto const train = [&](job const& j, std::filesystem::path const& folder, int steps) {
    std::vector<float> weights;
    layout const l(1500, j.nodes * j.width, {tensors.spans().begin(), tensors.spans().end()});
    on_nodes<thread_backend>(j.nodes, j.width, [&](auto& ranks) {
      rig r(ranks, l, {.density = 1, .beta1 = 0.5F, .format = wire::float32, .buckets = j.buckets});
      r.load(folder);
      for (int t = 0; t < steps; ++t) j.step(r);
      r.save(folder);
      if (ranks.rank() == 0) weights = r.read();
    });
    return weights;
  };
  std::vector<float> weights;
  for (job const j : {job{2, 1, 0}, job{2, 2, 3}, job{2, 1, 5}, job{2, 4, 0}})
    weights = train(j, place.path / "changed", 1);
  CHECK(same_bits(weights, train({2, 1, 0}, place.path / "unchanged", 4)));
}

}  // namespace
}  // namespace scape::testing::checkpoint_geometry
