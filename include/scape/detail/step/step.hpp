// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer's step, for flat and hierarchical jobs, on the host and on CUDA:
//!
//!     accumulate   the gradient's norm; residual += gradient                       accumulate.hpp
//!     exchange     per bucket: pack, all-to-all, norm of the sums                     exchange.hpp
//!     decide       all-gather of norm and skip flag; the clip factor                    decide.hpp
//!     update       per bucket: the rule on the shard                                    update.hpp
//!     gather       all-gather of the weights' changes                                   update.hpp
//!     apply        every rank adds them to its weights                                   apply.hpp
//!     select       top-k per bucket; one all-gather of a later step's mask              select.hpp
//!
//! The step has two front ends: run() takes the whole gradient (whole_step.hpp), and
//! tensors().add() takes one tensor at a time (tensor_step.hpp). With buckets, run() uses the
//! second. In a hierarchy, the Topology adds dense collectives within a node: before accumulate, in
//! decide and after apply. In a flat job it does nothing.
//!
//! With options.delay the phases are the same, but the trainer's call returns earlier. The call
//! applies the previous step's weight update and accumulates the gradient. A background thread or
//! stream then runs exchange, decide, update, gather and select: see delay.hpp. After a jump of a
//! learning rate, the call waits for them: see rate_jumps.hpp.
//!
//! With options.damping, accumulate damps the gradient and apply damps the weight update: see
//! damping.hpp.
//!
//! The step computes the same as examples/compose, but fuses its passes: the update rule reads and
//! writes encoded messages directly. On CUDA the functions only enqueue work, and in steady state
//! none waits for the device. Weights and gradient arrive as a std::span or a tensor_list, whose
//! data() goes to the passes.

#include <scape/detail/step/flat_topology.hpp>
#include <scape/detail/step/whole_step.hpp>

namespace scape::detail {

//! One optimizer's step on one context, with both front ends.
template <communicator C, class Rule, class Topology>
using optimizer_step = whole_step<C, Rule, Topology>;

}  // namespace scape::detail
