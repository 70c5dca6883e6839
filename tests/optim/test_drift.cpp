// SPDX-License-Identifier: Apache-2.0
// Ranks that come to differ, and checkpoints that are loaded into other shapes.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <cstdint>
#include <limits>
#include <vector>

#include <scape/detail/embedding/interface.hpp>

#include "cases/drift.hpp"

namespace scape::testing::drifts {
namespace {

using flat_run = run<thread_backend, thread_communicator>;

TEST_CASE("ranks that may differ in other ways get no warning") {
  for (auto const& o : variants()) {
    temporary_folder const folder;
    warning_log const log;
    thread_backend::ranks(3, [&](auto& comm) {
      flat_run r(comm, o);
      checkpoint_directory checkpoints(folder.path);
      for (int t = 0; t < 60; ++t) {
        r.groups[0].lr *= 0.99F;
        r.train(1);
        r.weights[frozen_at] = static_cast<float>(comm.rank());
        if (comm.rank() == 0) r.deliver();  // for an evaluation
      }
      r.deliver();
      r.weights[0] = 0;
      checkpoints.save(r.opt.context(), r.opt, r.weights);
      r.train(5);
      CHECK(checkpoints.load(r.opt.context(), r.opt, r.weights).has_value());
      r.train(30);
    });
    CHECK(log.count() == 0);
  }
}

TEST_CASE("a step is still skipped for a NaN, and a load lets the ranks go on") {
  temporary_folder const folder;
  warning_log const log;
  thread_backend::ranks(2, [&](auto& comm) {
    flat_run r(comm, variants()[2]);
    checkpoint_directory checkpoints(folder.path);
    checkpoints.save(r.opt.context(), r.opt, r.weights);
    for (int round = 0; round < 2; ++round) {
      CHECK(checkpoints.load(r.opt.context(), r.opt, r.weights).has_value());
      r.train(1);
      if (comm.rank() == 1) r.gradient[0] = std::numeric_limits<float>::quiet_NaN();
      r.opt.set_arguments({.lr = static_cast<float>(comm.rank())});
      r.enqueue();
      CHECK(r.opt.report().skipped);
      CHECK(r.is_stopped_within(0, of_rates));
    }
  });
  CHECK(log.count(of_rates) == 4);
}

TEST_CASE("a binding that audits the ranks itself gets no warning, and the ranks' norms") {
  using embedded = detail::embedded_optimizer<adamw, thread_communicator>;
  warning_log const log;
  thread_backend::ranks(2, [&](auto& comm) {
    layout const l(4, 2);
    sparse_optimizer_options const o{.density = 1};
    host_buffer const storage(embedded::storage_bytes("test", l, o, {}));
    host_buffer const scratch(embedded::type::scratch_bytes(l, o));
    embedded opt(comm, l, o, {}, storage.bytes(), {});
    std::vector<float> weights(4), gradient(4, 1);
    for (int t = 0; t < 40; ++t) {
      opt->step(host_context{scratch.bytes()}, weights, gradient,
                {.lr = static_cast<float>(t * comm.rank()) / 1024});
      weights[0] += static_cast<float>(comm.rank());
    }
    CHECK(detail::internals::of(*opt.operator->()).arrays.state->most_square == 4);
  });
  CHECK(log.count() == 0);
}

//! In a hierarchy, the node parts cut the second tensor within a row.
struct shaped_job {
  std::int64_t columns = 48, rows = 0;
  bool transposed = false;
  int damping = 2, nodes = 2, width = 1;
  bool allow_reshape = false;

  template <class F>
  void run(F const& f) const {
    layout const l(960, nodes * width,
                   {{.name = "first", .length = 192, .columns = 16},
                    {.name = "second",
                     .offset = 192,
                     .length = 768,
                     .columns = columns,
                     .rows = rows,
                     .transposed = transposed}});
    sparse_optimizer_options const o{
        .ramp_steps = 0, .damping = damping, .allow_reshape = allow_reshape};
    auto const on = [&]<class Ranks>(Ranks& ranks) {
      delays::trainer<thread_backend, Ranks> r(ranks, l, o);
      f(r);
    };
    width == 1 ? thread_backend::ranks(nodes, on) : on_nodes<thread_backend>(nodes, width, on);
  }
};

//! Returns how many ranks of the job `to` warn when they load the checkpoint of `from`.
std::int64_t warnings_of_load(shaped_job const& from, shaped_job const& to) {
  temporary_folder const folder;
  from.run([&](auto& r) {
    r.step();
    checkpoint_directory(folder.path).save(r.opt.context(), r.opt, r.weights);
  });
  warning_log const log;
  to.run([&](auto& r) {
    CHECK(checkpoint_directory(folder.path).load(r.opt.context(), r.opt, r.weights).has_value());
    r.step();
  });
  CHECK(log.count() == log.count("tensor 'second' was saved with 16 rows and 48 columns"));
  return log.count();
}

TEST_CASE("a checkpoint that knows a matrix's shape warns when it is loaded into another") {
  CHECK(warnings_of_load({}, {.columns = 16, .allow_reshape = true}) == 2);
  CHECK(warnings_of_load({}, {.columns = 24, .nodes = 3}) == 3);
  CHECK(warnings_of_load({}, {.columns = 768, .damping = 0}) == 2);
  CHECK(warnings_of_load({.transposed = true}, {.columns = 16, .allow_reshape = true}) == 2);
  CHECK(warnings_of_load({.width = 2}, {.columns = 32}) == 2);
  CHECK(warnings_of_load({}, {.columns = 32, .width = 2}) == 4);
}

TEST_CASE("all ranks refuse a matrix whose rows and columns are swapped") {
  temporary_folder const folder;
  shaped_job{}.run([&](auto& r) {
    r.step();
    checkpoint_directory(folder.path).save(r.opt.context(), r.opt, r.weights);
  });
  for (int const width : {1, 2}) {
    shaped_job{.columns = 16, .width = width}.run([&](auto& r) {
      CHECK(raises<checkpoint_error>(
          [&] { return checkpoint_directory(folder.path).load(r.opt.context(), r.opt, r.weights); },
          {"tensor 'second'", "set allow_reshape"}));
      CHECK(r.opt.calls() == 0);
    });
  }
}

TEST_CASE("equal rows in memory give no warning, and neither does an unknown shape") {
  CHECK(warnings_of_load({}, {.transposed = true}) == 0);
  CHECK(warnings_of_load({.transposed = true}, {.rows = 8}) == 0);
  CHECK(warnings_of_load({.width = 2}, {.damping = 0, .nodes = 3}) == 0);
  CHECK(warnings_of_load({.transposed = true, .width = 2}, {.nodes = 1, .width = 3}) == 0);
  CHECK(warnings_of_load({}, {.columns = 1}) == 0);
  CHECK(warnings_of_load({.damping = 0}, {.columns = 16}) == 0);
}

}  // namespace
}  // namespace scape::testing::drifts
