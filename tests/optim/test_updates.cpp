// SPDX-License-Identifier: Apache-2.0
// Spans that take updates: the shared cases, a change of ranks, and what refuses them.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/rebuild_schedule.hpp>

#include "cases/updates.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::updates {
namespace {

using host_trainer = delays::trainer<thread_backend, thread_communicator>;

constexpr float rate = 0.01F;
constexpr sparse_optimizer_options whole = {.ramp_steps = 0, .format = wire::float32};
constexpr sparse_optimizer_options in_buckets = {
    .ramp_steps = 0, .format = wire::float32, .buckets = 3, .delay = 1, .damping = 2};

void train_until(host_trainer& r, std::int64_t end, bool flush = false) {
  while (r.opt.calls() < end) {
    step_with(r, input_of(r.opt.parameters(), r.opt.rank(), r.opt.calls()),
              {.lr = rate, .flush = flush && r.opt.calls() + 1 == end});
  }
}

//! Ends a run that took its first `steps` steps on `earlier` ranks, and expects that the weights
//! have then taken every step's mean update exactly once.
void check_nothing_is_lost(host_trainer& r, int earlier) {
  CHECK(r.opt.calls() == steps);
  train_until(r, steps + 3, /*flush=*/true);
  r.deliver();
  auto const& l = r.opt.parameters();
  auto want = initial_weights(l.size());
  for (int t = 0; t < r.opt.calls(); ++t) {
    auto const ranks = t < steps ? earlier : l.shards();
    for (int p = 0; p < ranks; ++p) {
      auto const input = input_of(l, p, t);
      for (auto const& span : l.spans()) {
        if (span.policy == span_policy::frozen) continue;
        for (auto j = at(span.offset); j < at(span.offset + span.length); ++j)
          want[j] -= rate * span.lr_scale * input[j] / static_cast<float>(ranks);
      }
    }
  }
  CHECK(std::ranges::equal(elements_with(span_input::update, l, r.read()),
                           elements_with(span_input::update, l, want),
                           [](float a, float b) { return std::abs(a - b) < 1e-5F; }));
}

//! Returns update_layout() with the other input for the given spans.
layout with_other_inputs(int ranks, std::vector<std::size_t> const& changed) {
  auto const l = update_layout(ranks);
  std::vector spans(l.spans().begin(), l.spans().end());
  for (auto const i : changed) {
    auto& input = spans[i].input;
    input = input == span_input::update ? span_input::gradient : span_input::update;
  }
  return {l.size(), ranks, std::move(spans)};
}

TEST_CASE("a checkpoint's unsent updates arrive on another number of ranks") {
  for (auto const& [saved, loaded] : {std::pair{whole, in_buckets}, std::pair{in_buckets, whole}}) {
    for (auto const& [from, to] : {std::pair{2, 3}, std::pair{3, 1}}) {
      temporary_folder const folder;
      thread_backend::ranks(from, [&](auto& comm) {
        host_trainer r(comm, update_layout(from), saved);
        train_until(r, steps);
        checkpoint_directory(folder.path).save(r.opt.context(), r.opt, std::span(r.weights));
      });
      thread_backend::ranks(to, [&](auto& comm) {
        host_trainer r(comm, update_layout(to), loaded);
        (void)checkpoint_directory(folder.path).load(r.opt.context(), r.opt, std::span(r.weights));
        check_nothing_is_lost(r, from);
      });
    }
  }
}

TEST_CASE("a regroup keeps the unsent updates of a rank that leaves") {
  for (auto const& o : {whole, in_buckets}) {
    thread_group fewer(2);
    thread_backend::ranks(3, [&](auto& comm) {
      host_trainer last(comm, update_layout(3), o);
      train_until(last, steps);
      std::optional<thread_communicator> stays;
      std::optional<host_trainer> next;
      if (comm.rank() < 2)
        next.emplace(stays.emplace(fewer.communicator(comm.rank())), update_layout(2), o);
      auto* const optimizer = next ? &next->opt : nullptr;
      CHECK(regroup(last.opt.context(), comm, optimizer, &last.opt, last.weights).lost.empty());
      if (!next) return;
      next->set_weights(last.read());
      check_nothing_is_lost(*next, 3);
    });
  }
}

TEST_CASE("a checkpoint and a regroup refuse a layout in which other spans take updates") {
  thread_backend::ranks(2, [](auto& comm) {
    host_trainer r(comm, update_layout(2), whole);
    train_until(r, 2);
    auto const state = r.saved();
    // One span fewer takes updates, or as many as before, or none.
    for (auto const& changed : {std::vector<std::size_t>{0}, {0, 3}, {0, 2, 4, 6, 8}}) {
      host_trainer other(comm, with_other_inputs(2, changed), whole);
      auto const before = other.saved();
      CHECK(raises<checkpoint_error>([&] { other.load(state, r.read()); }, {"span_input::update"}));
      CHECK(raises<checkpoint_error>([&] { r.load(before, r.read()); }, {"span_input::update"}));
      CHECK(other.saved() == before);
      CHECK_THROWS_AS(regroups::move_to(comm, other, r), scape::error);
    }
    CHECK(r.saved() == state);
  });
}

TEST_CASE("ranks that disagree about the spans that take updates are refused") {
  thread_backend::ranks(2, [](auto& comm) {
    host_trainer r(comm, comm.rank() == 0 ? update_layout(2) : with_other_inputs(2, {2}), whole);
    CHECK(rejects([&] { r.step(); }, {"the layout"}));
  });
}

TEST_CASE("rebuild_schedule refuses a layout with updates") {
  layout const l(64, 1, {{.length = 64, .input = span_input::update}});
  CHECK(rejects([&] { (void)rebuild_schedule<host_context>(l, 0); }, {"span_input::update"}));
}

}  // namespace
}  // namespace scape::testing::updates
