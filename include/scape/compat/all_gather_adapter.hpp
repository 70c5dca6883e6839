// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Makes a `communicator` of a host class that has all_gather but no exchange.

#include <scape/compat/detail/not_in_core.hpp>  // first: it tells what is wrong

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/error.hpp>

namespace scape {

//! Refers to `Inner`, which must outlive it. Its exchange blocks, and all-gathers everything that
//! any rank sends into a buffer that grows on first use. That is size() times the traffic of an
//! all-to-all-v, so give the class an `exchange` of its own where speed matters.
template <has_all_gather<std::byte> Inner>
requires std::same_as<typename Inner::context_type, host_context>
class all_gather_adapter {
 public:
  using context_type = host_context;
  struct handle_type {
    std::optional<typename Inner::handle_type> pending;
    void wait(host_context const& ctx) {
      if (pending) pending->wait(ctx);
    }
  };

  explicit all_gather_adapter(Inner& inner)
      : inner_(&inner),
        counts_(static_cast<std::size_t>(inner.size())),
        table_(2 * counts_.size() * counts_.size()) {}

  [[nodiscard]] int rank() const noexcept { return inner_->rank(); }
  [[nodiscard]] int size() const noexcept { return inner_->size(); }

  handle_type all_gather(host_context const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    return {inner_->all_gather(ctx, send, recv, counts)};
  }

  //! See concepts.hpp. Throws peer_error on every rank if any two disagree about a count.
  handle_type exchange(host_context const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    detail::expect_exchange({"exchange", rank(), size()}, send, send_counts, recv, recv_counts);
    share_counts(ctx, send_counts, recv_counts);
    for (int r = 0; r < size(); ++r) {
      counts_[static_cast<std::size_t>(r)] = detail::block_begin(row(r), size());
    }
    gathered_.resize(static_cast<std::size_t>(detail::block_begin(counts_, size())));
    all_gather(ctx, send, gathered_, counts_).wait(ctx);
    for (int r = 0; r < size(); ++r) {
      auto const offset = detail::block_begin(counts_, r) + detail::block_begin(row(r), rank());
      detail::copy_bytes(recv.data() + detail::block_begin(recv_counts, r),
                         gathered_.data() + offset, recv_counts[static_cast<std::size_t>(r)]);
    }
    return {};
  }

 private:
  //! The send counts of rank r, followed by its receive counts.
  std::span<std::int64_t> row(int r) {
    return std::span(table_).subspan(2 * counts_.size() * static_cast<std::size_t>(r),
                                     2 * counts_.size());
  }

  void share_counts(host_context const& ctx, std::span<std::int64_t const> send_counts,
                    std::span<std::int64_t const> recv_counts) {
    auto const own = row(rank());
    std::ranges::copy(recv_counts, std::ranges::copy(send_counts, own.begin()).out);
    std::ranges::fill(counts_, static_cast<std::int64_t>(own.size_bytes()));
    all_gather(ctx, std::as_bytes(own), std::as_writable_bytes(std::span(table_)), counts_)
        .wait(ctx);
    for (int from = 0; from < size(); ++from) {
      for (int to = 0; to < size(); ++to) {
        auto const sent = row(from)[static_cast<std::size_t>(to)];
        auto const expected = row(to)[counts_.size() + static_cast<std::size_t>(from)];
        if (sent == expected) continue;
        throw peer_error("exchange",
                         "rank " + std::to_string(from) + " sends " + std::to_string(sent) +
                             " bytes to rank " + std::to_string(to) + ", which expects " +
                             std::to_string(expected),
                         from == rank() ? to : from, rank(), size());
      }
    }
  }

  Inner* inner_;
  std::vector<std::int64_t> counts_;
  std::vector<std::int64_t> table_;
  std::vector<std::byte> gathered_;
};

}  // namespace scape
