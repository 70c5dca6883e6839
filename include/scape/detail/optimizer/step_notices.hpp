// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Turns what a step's kernels have noticed into warnings and errors. Nothing here synchronizes, so
//! on CUDA it sees only the steps that the device has finished.

#include <cstdint>
#include <initializer_list>
#include <string>

#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/warning.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/error.hpp>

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
  SCAPE_NOINLINE void warn_of_differences(caller who, std::int64_t step, bool follows_first_rate) {
    for (auto const kind : {notice_kind::other_rates, notice_kind::other_weights}) {
      auto const peer = notices_.take(kind) - 1;
      if (peer < 0) continue;
      bool const of_rates = kind == notice_kind::other_rates;
      auto const text =
          concat({"the ", of_rates ? "learning rates or weight decays" : "weights",
                  " of this rank and of rank ", peer, " have come to differ by step ", step});
      if (of_rates && follows_first_rate) {
        warn(who, text + ". All ranks use the learning rate of rank 0");
      } else {
        difference_ = text + ". Load an earlier checkpoint, and change them alike on all ranks";
        warn(who, difference_);
      }
    }
  }
  //! Throws argument_error once the ranks are known to train different models.
  void expect_no_difference(caller op) const {
    expect(difference_.empty(), op, [&] { return difference_; });
  }
  void forget_differences() noexcept { difference_.clear(); }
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
  typename runtime<Context>::notices notices_;
  std::string difference_;
};

}  // namespace scape::detail
