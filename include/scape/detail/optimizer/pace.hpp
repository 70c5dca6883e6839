// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer keeps for next_micro_batch(): this rank's clock, the times of all ranks, and
//! the division of the current step. step/division.hpp uses it.

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/division.hpp>
#include <scape/detail/optimizer/posted_rows.hpp>
#include <scape/layout.hpp>

namespace scape::detail {

//! Times this rank's loops over its micro-batches, without waiting for the device.
template <class Context>
class loop_clock {
 public:
  void start(caller op, Context const& ctx, std::int64_t micro_batches) {
    is_running_ = false;
    static_cast<void>(seconds());
    if (micro_batches == 0) return typical_.skip();
    if (stopped_ - read_ == loops_.size()) return;  // The device is far behind.
    auto& loop = loops_[stopped_ % loops_.size()];
    loop.micro_batches = micro_batches;
    loop.timer.start(op, ctx);
    is_running_ = true;
  }
  void stop(caller op, Context const& ctx) {
    if (std::exchange(is_running_, false)) loops_[stopped_++ % loops_.size()].timer.stop(op, ctx);
  }
  //! Returns the typical time of a micro-batch in the loops that the device has finished, or 0.
  [[nodiscard]] double seconds() {
    for (; read_ < stopped_; ++read_) {
      auto const& loop = loops_[read_ % loops_.size()];
      auto const passed = loop.timer.seconds();
      if (!passed) break;
      typical_.add(*passed / static_cast<double>(loop.micro_batches));
    }
    return assumed > 0 ? assumed : typical_.seconds();
  }

  double assumed = 0;  //!< Tests set it to replace the measured time.

 private:
  struct timed_loop {
    typename runtime<Context>::timer timer;
    std::int64_t micro_batches = 0;
  };
  std::array<timed_loop, division_lag + 1> loops_;
  std::size_t stopped_ = 0, read_ = 0;
  bool is_running_ = false;
  typical_time typical_;
};

//! What a rank tells the others of a divided step. It travels as one of the step's doubles.
struct time_message {
  std::uint32_t total;  //!< The step's micro-batches, which the ranks compare.
  float seconds;

  [[nodiscard]] static double pack(double seconds, std::int64_t total) noexcept {
    return std::bit_cast<double>(
        time_message{static_cast<std::uint32_t>(total), static_cast<float>(seconds)});
  }
};

//! All ranks' times per micro-batch: one row for each local rank, and in it one time per node.
template <class Context>
class gathered_times : public posted_rows<Context> {
 public:
  gathered_times(int nodes, int ranks_per_node)
      : posted_rows<Context>(nodes, ranks_per_node, division_lag), by_node_(at(nodes)) {}

  //! Returns the time of each node's slowest rank, as posted in `step` or else as known before.
  //! For `wait` see read(). Throws argument_error, as all ranks do, if they have divided different
  //! numbers of micro-batches in that step.
  template <class Wait>
  [[nodiscard]] std::span<double const> by_node(caller op, std::int64_t step, Wait const& wait) {
    auto const all = this->read(step, wait);
    if (all.empty()) return by_node_;
    std::ranges::fill(by_node_, 0);
    for (std::size_t i = 0; i < all.size(); ++i) {
      auto const node = i % this->stride();
      if (node >= by_node_.size()) continue;
      auto const first = std::bit_cast<time_message>(all[0]);
      auto const theirs = std::bit_cast<time_message>(all[i]);
      expect(theirs.total == first.total, op, [&] {
        return concat({"in step ", step, ", one rank divided ", first.total,
                       " micro-batches and another ", theirs.total, "; pass all the same number"});
      });
      by_node_[node] = std::max<double>(by_node_[node], theirs.seconds);
    }
    return by_node_;
  }

 private:
  std::vector<double> by_node_;
};

template <class Context>
struct pace {
  pace(int nodes, int ranks_per_node) : times(nodes, ranks_per_node) {}

  loop_clock<Context> clock;
  gathered_times<Context> times;
  batch_divider divider;

  static constexpr std::int64_t no_step = -1, replaced_step = -2;  // The second follows a load.
  //! The step whose division the optimizer's shares and gradient divisor hold.
  std::int64_t step = no_step;
  std::int64_t total = 0;
  index_range left;            //!< The micro-batches that this rank has yet to begin.
  bool is_looping = false;     //!< Whether the trainer has yet to be told that none is left.
  bool times_last = true;      //!< Whether the clock runs during this rank's last micro-batch.
  std::vector<double> counts;  //!< The micro-batches of each node's ranks.
  //! The trainer's own arguments, which return after the step.
  float given_divisor = 1;
  std::vector<double> given_shares;
};

//! How the ranks' times travel in the small all-gathers of the step that is being communicated.
struct travelling_time {
  bool is_divided = false;
  double message = 0;      //!< In a divided step: see time_message.
  bool has_begun = false;  //!< Whether the step's clock has.
  //! Where the last all-gather has left the first node's times, or null, and the doubles per node.
  double const* gathered = nullptr;
  std::int64_t stride = 0;
};

}  // namespace scape::detail
