// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns what a step's kernels have noticed into warnings and errors. Nothing here synchronizes, so
//! on CUDA it sees only the steps that the device has finished.

#include <cstdint>
#include <string>

#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/host/runtime.hpp>

namespace scape::detail {

template <class Context>
class step_notices {
 public:
  //! Returns where kernels write, by notice_kind.
  [[nodiscard]] std::int64_t* address(caller op) { return notices_.address(op); }

  //! Warns if many steps in a row were skipped. `who` has the rank among the nodes.
  void warn_of_skips(caller who) {
    if (auto const row = notices_.take(notice_kind::skipped_steps); row != 0) {
      warn(who,
           concat({row,
                   " steps in a row were skipped, so the weights no longer change. In each, a "
                   "rank's gradient had an Inf or a NaN, or the trainer asked to skip. Check the "
                   "loss, the weights and the loss scale, or go back to a checkpoint"}));
    }
  }
  //! Warns if the ranks have come to differ by `step`. `who` has the rank in the whole job.
  void warn_of_differences(caller who, std::int64_t step, bool follows_first_rate) {
    warn_if(notice_kind::other_rates, who, step, "learning rates or weight decays",
            follows_first_rate
                ? "All ranks use the learning rate of rank 0"
                : "Each shard follows its owner's, and with damping the weights drift apart");
    warn_if(notice_kind::other_weights, who, step, "weights",
            "The ranks train different models, and cannot save a checkpoint");
  }
  //! Throws peer_error if a rank's shares have made it choose other substitutes. That `matters`
  //! only in a step that refreshes damping bases.
  void expect_same_shares(caller who, bool matters) {
    auto const peer = static_cast<int>(notices_.take(notice_kind::other_shares)) - 1;
    if (peer < 0 || !matters) return;
    throw peer_error(std::string(who.operation),
                     concat({"the shares of this rank and of rank ", peer,
                             " differ; give all ranks the same list of all ranks' shares"}),
                     peer, who.rank, who.size);
  }

 private:
  SCAPE_NOINLINE void warn_if(notice_kind kind, caller who, std::int64_t step, char const* what,
                              char const* effect) {
    auto const peer = notices_.take(kind) - 1;
    if (peer < 0) return;
    warn(who,
         concat({"the ", what, " of this rank and of rank ", peer, " have come to differ by step ",
                 step, ". ", effect, ". Change them alike on all ranks"}));
  }

  typename runtime<Context>::notices notices_;
};

}  // namespace scape::detail
