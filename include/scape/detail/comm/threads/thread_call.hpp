// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What one rank thread asks of an operation, and the copies that make a collective one's result.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/typed_call.hpp>

namespace scape::detail {

//! One rank's side of an operation.
struct thread_call {
  std::string_view operation;
  std::int64_t bytes = 0;                          //!< received
  std::span<std::int64_t const> counts = {};       //!< of an all_gather, or what an exchange sends
  std::span<std::int64_t const> recv_counts = {};  //!< of an exchange
  std::byte const* send = nullptr;
  std::byte* recv = nullptr;
  //! Makes what rank `rank` receives.
  void (*produce)(std::span<thread_call const> calls, int rank) noexcept = nullptr;
  std::optional<call_signature> typed = {};  //!< of a typed operation, whose counts are elements
};

SCAPE_COLD inline std::string describe(thread_call const& call) {
  if (call.typed) return describe(*call.typed);
  auto const bytes = call.recv_counts.empty() ? call.bytes : -1;
  return describe(collective_name{call.operation, bytes});
}

//! "rank <b> started <call>, rank <a> <call>", for calls that disagree.
SCAPE_COLD inline std::string describe_both(int a, thread_call const& first, int b,
                                            thread_call const& second) {
  std::string more_first, more_second;
  if (first.typed != second.typed) {
    if (first.typed && second.typed && describe(first) == describe(second)) {
      auto const more = [&](call_signature const& call) {
        return first.typed->op != second.typed->op
                   ? concat({" with ", call.op})
                   : concat({" of ", call.element_size, " bytes each"});
      };
      more_first = more(*first.typed);
      more_second = more(*second.typed);
    }
  } else if (first.operation == second.operation && !first.recv_counts.empty()) {
    auto const sent = first.counts[static_cast<std::size_t>(b)];
    auto const expected = second.recv_counts[static_cast<std::size_t>(a)];
    more_first = concat({" with ", sent, " bytes for it"});
    more_second = concat({" for ", expected, " bytes from rank ", a});
  } else if (first.operation == second.operation) {
    auto const [x, y] = std::mismatch(first.counts.begin(), first.counts.end(),
                                      second.counts.begin(), second.counts.end());
    auto const where = concat({" with counts[", x - first.counts.begin(), "] = "});
    more_first = concat({where, *x});
    more_second = concat({where, *y});
  }
  return concat({"rank ", b, " started ", describe(second), more_second, ", rank ", a, " ",
                 describe(first), more_first});
}

//! "" if the calls agree, otherwise "rank <b> started <call>, rank <a> <call>".
SCAPE_NOINLINE inline std::string disagreement(int a, thread_call const& first, int b,
                                               thread_call const& second) {
  auto const same_counts = [&] {
    if (first.recv_counts.empty()) {
      return std::equal(first.counts.begin(), first.counts.end(), second.counts.begin(),
                        second.counts.end());
    }
    return first.counts[static_cast<std::size_t>(b)] ==
           second.recv_counts[static_cast<std::size_t>(a)];
  };
  if (first.typed == second.typed && first.operation == second.operation && same_counts())
    return {};
  return describe_both(a, first, b, second);
}

inline void produce_all_gather(std::span<thread_call const> calls, int rank) noexcept {
  auto* to = calls[static_cast<std::size_t>(rank)].recv;
  auto const unit = calls[0].typed ? calls[0].typed->element_size : 1;
  for (std::size_t r = 0; r < calls.size(); ++r) {
    copy_bytes(to, calls[r].send, calls[r].counts[r] * unit);
    to += calls[r].counts[r] * unit;
  }
}

inline void produce_exchange(std::span<thread_call const> calls, int rank) noexcept {
  auto* to = calls[static_cast<std::size_t>(rank)].recv;
  for (auto const& call : calls) {
    auto const count = call.counts[static_cast<std::size_t>(rank)];
    copy_bytes(to, call.send + block_begin(call.counts, rank), count);
    to += count;
  }
}

}  // namespace scape::detail
