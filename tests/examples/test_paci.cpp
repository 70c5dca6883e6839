// SPDX-License-Identifier: Apache-2.0

//! @file
//! The example paci: the fixed order that paci_nccl uses.

#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "paci/fixed_order.hpp"

namespace {

using namespace paci;
using scape::stage_schedule;
using schedule_options = scape::stage_schedule_options;

// ceil((N - i) / a) of stage i = stage + 1
std::int64_t drift_bound(int stages, int stage, std::int64_t window) {
  return (stages - stage - 1 + window - 1) / window;
}

// What a rank's stream holds: a transfer, or a step if `peer` is its own stage.
struct rendezvous {
  transfer what;
  std::int64_t sent = -1;      // micro-batch
  std::int64_t received = -1;  // the micro-batch whose pass uses it
};

// Records a stage's communication. Like nccl_stage, it has one buffer for each of its four kinds
// of messages, so it notes if one is overwritten before its use, or used before it is filled.
class recording_stage {
 public:
  explicit recording_stage(schedule_options const& o) : o_(o) {
    schedule = run_in_fixed_order(o, *this);
    in_order &= !input_ && !output_;
  }
  void forward(std::int64_t m, std::size_t) { pass(m, o_.stage - 1, o_.stage + 1); }
  void backward(std::int64_t m, std::size_t) { pass(m, o_.stage + 1, o_.stage - 1); }
  void step() { stream.push_back({{.peer = o_.stage}}); }
  void exchange(transfer const& t) {
    in_order &= exists(t.peer) && t.send == output_.has_value() && !input_;
    stream.push_back({t});
    if (t.send && output_) {
      in_order &= output_->what.peer == t.peer;
      stream.back().sent = output_->sent;
    }
    output_.reset();
    if (t.receive) input_ = stream.size() - 1;
  }

  std::vector<rendezvous> stream;
  stage_schedule schedule{schedule_options{}};
  bool in_order = true;

 private:
  [[nodiscard]] bool exists(int stage) const { return stage >= 0 && stage < o_.stages; }
  void pass(std::int64_t m, int from, int to) {
    in_order &= input_.has_value() == exists(from) && !output_;
    if (input_) {
      in_order &= stream[*input_].what.peer == from;
      stream[*input_].received = m;
    }
    input_.reset();
    if (exists(to)) output_ = rendezvous{{.peer = to}, m};
  }

  schedule_options o_;
  std::optional<std::size_t> input_;  // the transfer that brought it
  std::optional<rendezvous> output_;
};

// Whether two replicas of these streams finish if nothing is buffered: an operation completes only
// while it is at the head of all its participants' streams, with matching messages. Completing one
// never disables another, so trying one order of completion decides it for all orders.
bool completes(std::vector<std::vector<rendezvous>> const& streams) {
  auto const stages = streams.size();
  std::vector<std::size_t> done(2 * stages);
  auto const head = [&](std::size_t rank) {
    auto const& stream = streams[rank % stages];
    return done[rank] < stream.size() ? &stream[done[rank]] : nullptr;
  };
  auto const partner = [&](std::size_t rank) {
    auto const stage = rank % stages, peer = static_cast<std::size_t>(head(rank)->what.peer);
    return peer == stage ? (rank + stages) % done.size() : rank - stage + peer;
  };
  for (bool progress = true; std::exchange(progress, false);) {
    for (std::size_t rank = 0; rank < done.size(); ++rank) {
      if (head(rank) == nullptr) continue;
      auto const other = partner(rank);
      if (head(other) == nullptr || partner(other) != rank) continue;
      if (head(rank)->sent != head(other)->received) continue;
      if (head(rank)->received != head(other)->sent) continue;
      ++done[rank];
      ++done[other];
      progress = true;
    }
  }
  for (std::size_t rank = 0; rank < done.size(); ++rank) {
    if (head(rank) != nullptr) return false;
  }
  return true;
}

std::vector<std::vector<rendezvous>> streams_of(schedule_options o) {
  std::vector<std::vector<rendezvous>> streams;
  for (o.stage = 0; o.stage < o.stages; ++o.stage) {
    CAPTURE(o.stage);
    recording_stage const stage(o);
    CHECK(stage.in_order);
    CHECK(stage.schedule.finished());
    auto const bound = o.flush ? 0 : drift_bound(o.stages, o.stage, o.window);
    CHECK(stage.schedule.max_drift() <= bound);
    // The pipeline is as full as it may be, so a run that is long enough reaches the bound.
    CHECK(stage.schedule.peak_in_flight() ==
          std::min<std::int64_t>(o.stages - o.stage, o.flush ? o.window : o.micro_batches));
    if (o.micro_batches >= o.stages + o.window) CHECK(stage.schedule.max_drift() == bound);
    streams.push_back(stage.stream);
  }
  return streams;
}

}  // namespace

TEST_CASE("the fixed order cannot deadlock when every transfer and step is a rendezvous") {
  for (int stages = 1; stages <= 16; ++stages) {
    for (std::int64_t window = 1; window <= 17; ++window) {
      for (std::int64_t const steps : {1, 2, 3, 20}) {
        for (bool const flush : {false, true}) {
          CAPTURE(stages);
          CAPTURE(window);
          CAPTURE(steps);
          CAPTURE(flush);
          CHECK(completes(streams_of({stages, 0, window, steps * window, flush})));
        }
      }
    }
  }
}

TEST_CASE("the same passes deadlock if every stage sends before it receives") {
  std::vector<std::vector<rendezvous>> ungrouped;
  for (auto const& stream : streams_of({.stages = 2, .window = 2, .micro_batches = 4})) {
    auto& split = ungrouped.emplace_back();
    for (auto const& r : stream) {
      if (r.what.send && r.what.receive) {
        split.push_back({.what = {.peer = r.what.peer, .send = true}, .sent = r.sent});
        split.push_back({.what = {.peer = r.what.peer, .receive = true}, .received = r.received});
      } else {
        split.push_back(r);
      }
    }
  }
  CHECK_FALSE(completes(ungrouped));
}
