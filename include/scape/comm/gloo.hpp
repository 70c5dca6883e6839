// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks as processes, over Gloo's TCP transport. Needs Linux and Gloo: link the CMake target
//! scape::gloo. The ranks need no launcher and no common disk, only the address of rank 0.
//!
//!     scape::gloo_communicator comm("10.0.0.1:29500", rank, size);
//!     auto const losses = scape::gather({}, comm, loss);  // one of every rank
//!
//! Ranks must start the same operations in the same order. A rank that fails, exits, disagrees or
//! is late ends the communicator: every other rank gets a peer_error that names it, now and from
//! every later call. The survivors can then create a new communicator.
//!
//! Off loopback, all ranks need the same secret in the environment variable SCAPE_SECRET, and
//! OpenSSL's libcrypto at run time. The secret keeps strangers out, but nothing is encrypted. So
//! use a VPN wherever others can read or change the traffic.

#include <scape/config.hpp>  // first: it tells an old compiler what is wrong

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/gloo/engine.hpp>
#include <scape/detail/comm/gloo/link_trial.hpp>
#include <scape/detail/comm/gloo/options.hpp>
#include <scape/detail/comm/gloo/rendezvous.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/error.hpp>

namespace scape {

//! A rank with TCP connections to all others. It is for one thread at a time, except for abort()
//! and check().
//!
//! An operation checks its arguments (argument_error, nothing started) and returns at once. Threads
//! move its bytes while the caller computes. Its buffers must stay until `wait` returns or throws.
//! The destructor waits until the peers have received all messages, at most for the timeout.
class gloo_communicator {
 public:
  using context_type = host_context;
  //! A started operation, with wait(ctx) and ready(ctx). Its destructor waits for it.
  using handle_type =
      detail::basic_handle<detail::gloo_engine, detail::gloo_operation*, host_context>;

  //! Collective. `address` is "host:port", with an IPv6 address in brackets. Rank 0 listens there
  //! until all have come, so the next communicator may use it again. If the host is a name that
  //! rank 0's machine resolves to loopback, a job with a secret listens on all its addresses. Each
  //! rank then listens briefly at free ports of its own address on the route to rank 0, which all
  //! ranks must be able to reach. `size` is at most max_gloo_ranks.
  //!
  //! Rank 0 turns away a process with another secret, job or size, and the older of two with the
  //! same rank. Only that process gets an argument_error, and rank 0 keeps waiting.
  //!
  //! The first communicator between machines measures the link, which takes up to 150 round trips.
  //! Throws argument_error for invalid or conflicting arguments, a missing secret, or a long link
  //! to a public address without options.trusted_network. Throws peer_error if a rank does not come
  //! within options.startup_deadline or cannot be reached, and resource_error if descriptors or
  //! threads run out.
  gloo_communicator(std::string const& address, int rank, int size,
                    gloo_options const& options = {})
      : gloo_communicator(meet(address, rank, size, detail::completed(name, options))) {}

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }

  //! See concepts.hpp.
  handle_type all_gather(host_context const&, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    detail::expect_all_gather(who("all_gather"), send, recv, counts);
    return {engine(), engine().all_gather(send, recv, counts)};
  }
  //! See concepts.hpp.
  handle_type exchange(host_context const&, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    detail::expect_exchange(who("exchange"), send, send_counts, recv, recv_counts);
    return {engine(), engine().exchange(send, send_counts, recv, recv_counts)};
  }

  //! Collective. Returns a communicator of the ranks that pass the same `color`, ordered by `key`
  //! and then by their rank here. It has this one's options and connections of its own, and may
  //! outlive it. Throws as the constructor does.
  [[nodiscard]] gloo_communicator split(int color, int key) {
    auto const claims = detail::gather_over(engine(), std::array{color, key});
    std::vector<int> members;
    for (int r = 0; r < size_; ++r) {
      if (claims[detail::at(r)][0] == color) members.push_back(r);
    }
    std::ranges::stable_sort(members, {}, [&](int r) { return claims[detail::at(r)][1]; });
    detail::caller const part{name,
                              static_cast<int>(std::ranges::find(members, rank_) - members.begin()),
                              static_cast<int>(members.size())};
    return {
        detail::connect_through(part, engine(), members, std::vector(members.size(), 1), options_),
        options_};
  }

  //! Ends the communicator: the peers get a peer_error with this message. It does not wait.
  void abort(std::string const& why) {
    if (engine_ != nullptr) engine_->abort(why);
  }
  //! Throws the peer_error that has ended the communicator, if any. It does not wait.
  void check() { engine().check(); }

 private:
  friend detail::comm_lock;
  template <class>
  friend struct detail::hints;
  static constexpr std::string_view name = "gloo_communicator";

  gloo_communicator(std::unique_ptr<detail::gloo_engine> first, gloo_options const& options)
      : rank_(first->rank()),
        size_(first->size()),
        options_(options),
        engine_(detail::gloo_trial::run(who(name), std::move(first), options)) {
    engine_->restart_numbers();
  }

  static gloo_communicator meet(std::string const& address, int rank, int size,
                                gloo_options const& options) {
    detail::expect(rank >= 0 && rank < size, name,
                   detail::concat({"the rank is ", rank, " and the size ", size,
                                   ", expected 0 <= rank < size"}));
    detail::expect(size <= max_gloo_ranks, name,
                   detail::concat({"the size is ", size, ", expected at most ", max_gloo_ranks}));
    detail::caller const who{name, rank, size};
    static_cast<void>(detail::bbr_from(who));  // An invalid variable is refused before any wait.
    return {std::make_unique<detail::gloo_engine>(who, detail::first_mesh(who, address, options),
                                                  options.deadline),
            options};
  }

  [[nodiscard]] detail::caller who(std::string_view operation) const noexcept {
    return {operation, rank_, size_};
  }
  [[nodiscard]] detail::gloo_engine& engine() const {
    detail::expect(engine_ != nullptr, who(name), "it has been moved from");
    return *engine_;
  }
  [[nodiscard]] detail::comm_lock& lender(detail::caller) const { return engine().lender(); }

  int rank_;
  int size_;
  gloo_options options_;
  std::unique_ptr<detail::gloo_engine> engine_;
};

template <>
struct detail::hints<gloo_communicator> : default_hints<gloo_communicator> {
  [[nodiscard]] static std::uint64_t machine() noexcept {
    std::array<char, 256> host = {};
    gethostname(host.data(), host.size() - 1);
    return hash_of_text(host.data());
  }
  //! Identifies a rank's machine by its IP address, since distant machines may have equal names.
  [[nodiscard]] static std::uint64_t machine(gloo_communicator const& comm) {
    return hash_of_text(comm.engine().host());
  }
};

}  // namespace scape
