// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Runs scape::stage_schedule in an order that is fixed in advance and cannot deadlock. A host that
//! enqueues work on a stream does not know what has arrived, so it cannot choose as run_stage does.
//!
//! A stage runs a forward pass whenever the schedule admits one, and otherwise a backward pass:
//! warm-up, 1F1B, cool-down. Call a segment the whole run, or with a flush one window. With N
//! stages and micro-batches counted from the segment's start, give each operation a logical time:
//!
//!     forward pass of micro-batch m at stage s      2 m + s
//!     backward pass                                 2 m + 2 N - 1 - s
//!     transfer of a pass's output                   that pass's time + 1/2
//!     optimizer step                                its last backward pass's time + 3/4
//!
//! An activation and a gradient that cross the same link at the same time form one transfer, which
//! sends and receives. All participants of an operation (two neighbours, or a stage's replicas)
//! give it the same time, and every rank issues its operations in increasing (segment, time). So
//! the earliest unfinished operation is next on all its participants, and completes.
//!
//! This needs no buffering and no concurrency between operations. It holds even if every operation
//! blocks the host until all participants have entered it, as NCCL's lazy connections can.

#include <cstdint>
#include <scape/pipeline/stage_schedule.hpp>

namespace paci {

//! One rendezvous with a neighbouring stage, which issues the mirror image. Activations go to the
//! next stage and gradients to the previous one.
struct transfer {
  int peer = 0;  //!< a stage
  bool send = false;
  bool receive = false;
};

//! Issues all operations of one stage and returns the finished schedule, which counts every step as
//! applied. Throws argument_error for invalid options, and whatever `stage` throws. `stage` has
//!
//!     void forward(micro_batch, slot)
//!     void backward(micro_batch, slot)    adds to the window's gradient
//!     void step()                         collective among the stage's replicas
//!     void exchange(transfer)             sends the last pass's output, receives the next's input
//!
//! Whatever communication an operation starts must finish before the next exchange begins.
template <class Stage>
scape::stage_schedule run_in_fixed_order(scape::stage_schedule_options const& o, Stage& stage) {
  scape::stage_schedule schedule(o);
  bool const has_previous = o.stage > 0;
  bool const has_next = o.stage + 1 < o.stages;
  std::int64_t const segment = o.flush ? o.window : o.micro_batches;
  bool received = false;  // the next pass's input came with the last pass's send
  while (!schedule.finished()) {
    auto const action = schedule.next(/*activation=*/true, /*gradient=*/!schedule.admits_forward());
    if (action == scape::stage_action::step) {
      stage.step();
      schedule.step();
    } else if (action == scape::stage_action::forward) {
      if (has_previous && !received) stage.exchange({.peer = o.stage - 1, .receive = true});
      auto const micro_batch = schedule.forward();
      stage.forward(micro_batch, schedule.slot(micro_batch));
      received = schedule.in_flight() == schedule.limit();  // the warm-up is over
      if (has_next) stage.exchange({.peer = o.stage + 1, .send = true, .receive = received});
    } else {
      if (has_next && !received) stage.exchange({.peer = o.stage + 1, .receive = true});
      auto const micro_batch = schedule.backward().micro_batch;
      stage.backward(micro_batch, schedule.slot(micro_batch));
      received = schedule.forwards() % segment != 0;  // the cool-down has not begun
      if (has_previous) stage.exchange({.peer = o.stage - 1, .send = true, .receive = received});
    }
  }
  return schedule;
}

}  // namespace paci
