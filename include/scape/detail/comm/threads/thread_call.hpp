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

inline std::string describe(thread_call const& call) {
  if (call.typed) return describe(*call.typed);
  auto const bytes = call.recv_counts.empty() ? call.bytes : -1;
  return describe(collective_name{call.operation, bytes});
}

//! "" if the calls agree, otherwise "rank <b> started <call>, rank <a> <call>".
inline std::string disagreement(int a, thread_call const& first, int b, thread_call const& second) {
  std::string more_first, more_second;
  if (first.typed != second.typed) {
    if (first.typed && second.typed && describe(first) == describe(second)) {
      auto const more = [&](call_signature const& call) {
        return first.typed->op != second.typed->op
                   ? " with " + std::string(call.op)
                   : " of " + std::to_string(call.element_size) + " bytes each";
      };
      more_first = more(*first.typed);
      more_second = more(*second.typed);
    }
  } else if (first.operation == second.operation && !first.recv_counts.empty()) {
    auto const sent = first.counts[static_cast<std::size_t>(b)];
    auto const expected = second.recv_counts[static_cast<std::size_t>(a)];
    if (sent == expected) return {};
    more_first = " with " + std::to_string(sent) + " bytes for it";
    more_second = " for " + std::to_string(expected) + " bytes from rank " + std::to_string(a);
  } else if (first.operation == second.operation) {
    auto const [x, y] = std::ranges::mismatch(first.counts, second.counts);
    if (x == first.counts.end()) return {};
    auto const where = " with counts[" + std::to_string(x - first.counts.begin()) + "] = ";
    more_first = where + std::to_string(*x);
    more_second = where + std::to_string(*y);
  }
  return "rank " + std::to_string(b) + " started " + describe(second) + more_second + ", rank " +
         std::to_string(a) + " " + describe(first) + more_first;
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
