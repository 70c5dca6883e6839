// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Detects ranks whose learning rates, weight decays, shares or weights come to differ during a
//! run.
//!
//! Each rank puts a fingerprint of them into the step's small all-gather, so the check needs no
//! message and no byte of its own. The fingerprint is short, but it is salted with the step's
//! number, so a difference that one step misses shows in the next.

#include <cmath>
#include <cstdint>

#include <scape/config.hpp>
#include <scape/detail/base/fault.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/update_rule.hpp>

namespace scape::detail {

//! What a rank with a drift check tells the others in the place of one double.
struct drift_record {
  static constexpr std::uint32_t of_rates = 0x7ff, of_weights = of_rates << 11,
                                 of_shares = ~(of_rates | of_weights);

  std::uint32_t fingerprint;
  //! The first group's learning rate, or 0 unless the ranks follow it. It is negative if the
  //! gradient has an Inf or a NaN.
  float rate;
};

//! The drift check's part of an optimizer's step_state. Pointers are to the context's memory.
struct drift_state {
  //! Where the host learns of a difference, by notice_kind. If it is null, the check is off.
  std::int64_t* notices = nullptr;
  //! The arguments that the trainer sets, and those that the current step's update reads.
  group_arguments *trainer_groups = nullptr, *groups = trainer_groups;
  int group_count = 0;
  //! This rank's place in the job. A flat job has one rank per node.
  int node = 0, local_rank = 0, ranks_per_node = 1;
  bool follows_first_rate = false;  //!< See binding_choices.

  unsigned long long weights_hash = 0;  //!< The sum of all hashes of the weights so far.
  std::uint64_t shares_hash = 0;        //!< See damper::substitutes_hash().
  std::uint32_t fingerprint = 0;
  std::uint32_t reported = 0;  //!< The fingerprint's bits whose difference the host was told of.

  [[nodiscard]] SCAPE_HOST_DEVICE bool is_on() const noexcept { return notices != nullptr; }

  //! Computes the fingerprint for step number `step`. A delayed step passes its copy of the groups.
  SCAPE_HOST_NOINLINE SCAPE_HOST_DEVICE void take_fingerprint(std::int64_t step,
                                                              group_arguments* copy = nullptr) {
    if (!is_on()) return;
    groups = copy != nullptr ? copy : trainer_groups;
    std::uint64_t rates = 0;
    for (int g = 0; g < group_count; ++g) {
      std::uint64_t const lr = bit_cast<std::uint32_t>(groups[g].lr);
      rates += hash_word(lr << 32 | bit_cast<std::uint32_t>(groups[g].weight_decay), g);
    }
    fingerprint =
        static_cast<std::uint32_t>((hash_word(rates, step) & drift_record::of_rates) |
                                   (hash_word(weights_hash, step) & drift_record::of_weights) |
                                   (hash_word(shares_hash, step) & drift_record::of_shares));
  }
  [[nodiscard]] SCAPE_HOST_DEVICE drift_record record(bool finite) const {
    return {fingerprint, !finite ? -1 : follows_first_rate ? std::fabs(groups[0].lr) : 0};
  }

  //! Compares the record of a node's local rank with this rank's. The host is told once of other
  //! rates and weights, and each time of other shares. The records of the first node, and of a
  //! node's first rank, are `leading`.
  SCAPE_HOST_DEVICE void compare(drift_record theirs, int their_node, int their_local_rank,
                                 bool leading) {
    auto const differing = (theirs.fingerprint ^ fingerprint) & ~reported;
    auto const peer = their_node * ranks_per_node + their_local_rank;
    if ((differing & drift_record::of_rates) != 0)
      report(notice_kind::other_rates, drift_record::of_rates, peer);
    if ((differing & drift_record::of_weights) != 0)
      report(notice_kind::other_weights, drift_record::of_weights, peer);
    if ((differing & drift_record::of_shares) != 0) report(notice_kind::other_shares, 0, peer);
    if (!follows_first_rate || !leading || theirs.rate < 0 || theirs.rate == groups[0].lr) return;
    for (int g = 0; g < group_count; ++g) groups[g].lr = theirs.rate;
  }

 private:
  SCAPE_HOST_DEVICE void report(notice_kind kind, std::uint32_t bits, int peer) {
    reported |= bits;
    notices[static_cast<int>(kind)] = peer + 1;  // 0 would mean no notice
  }
};

struct set_shares_hash {
  drift_state* drift;
  std::uint64_t hash;
  SCAPE_HOST_DEVICE void operator()() const { drift->shares_hash = hash; }
};

}  // namespace scape::detail
