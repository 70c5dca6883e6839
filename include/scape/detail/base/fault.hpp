// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Errors that only the contents of a mask or message reveal, in a form that a kernel can record.

#include <cstdint>
#include <string>

#include <scape/config.hpp>
#include <scape/error.hpp>

namespace scape::detail {

enum class fault_kind : int {
  none,
  bit_count,  //!< a shard's mask has `got` bits where `want` are planned
  stray_bit,  //!< bit `got` of a shard belongs to no element, or to a frozen one
  peer_refused,
  peer_differs,
  peer_out_of_order,
  undelivered,
  earlier  //!< CUDA: an earlier call's fault has not been reported yet
};

struct fault {
  fault_kind kind = fault_kind::none;
  int where = 0;  //!< the shard with the invalid mask, or the rank of the peer at fault
  std::int64_t got = 0;
  std::int64_t want = 0;
};

//! Throws argument_error for a fault of this rank's mask, and peer_error for one of a peer.
[[noreturn]] SCAPE_COLD inline void throw_fault(caller who, fault const& f) {
  auto const where = std::to_string(f.where);
  if (f.kind == fault_kind::bit_count) {
    who.fail(concat({"the mask has ", f.got, " bits in shard ", where, ", expected ", f.want,
                     " from the plan or the sums; plan_from_mask counts the bits of any mask"}));
  }
  if (f.kind == fault_kind::stray_bit) {
    who.fail(concat({"the mask has bit ", f.got, " of shard ", where,
                     " set, which is frozen or beyond the shard's ", f.want, " elements"}));
  }
  auto const* what = " did not deliver its message";
  if (f.kind == fault_kind::peer_refused) {
    what = " refused the call; its own error names the cause";
  } else if (f.kind == fault_kind::peer_differs) {
    what = " passed another mask, layout, wire format or mode; all ranks must pass the same";
  } else if (f.kind == fault_kind::peer_out_of_order) {
    what = " waited for another all-reduce; all ranks must wait for them in the same order";
  }
  throw peer_error(std::string(who.operation), concat({"rank ", where, what}), f.where, who.rank,
                   who.size);
}

//! What a step tells the host without a wait, so that the host can warn of it.
enum class notice_kind : std::uint8_t { skipped_steps, other_rates, other_weights, other_shares };
inline constexpr int notice_kinds = 4;

//! Reports a fault, and the operation in which it occurred, from a kernel to the host. It lives in
//! memory that both can access.
struct fault_flag {
  int raised = 0;  //!< set to 1 after the fields that describe the fault have been written
  fault what;
  caller who = "";  //!< the failed operation; its name must be a string literal
  //! Values for the host that signal no fault; see fault_flags::take_notice.
  std::int64_t notices[notice_kinds] = {};
};

}  // namespace scape::detail
