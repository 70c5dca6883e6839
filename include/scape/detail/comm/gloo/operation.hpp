// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An operation in flight over Gloo, and its messages.
//!
//! In every operation, a rank sends each peer a header on their first connection. A short block
//! follows in the same Gloo message. A long one is cut into stripes, which take turns among the
//! connections. A rank's last header to a peer tells why no more will come.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/gloo/inbox.hpp>
#include <scape/detail/comm/gloo/mesh.hpp>

namespace scape::detail {

struct gloo_header {
  enum class kinds : std::int32_t { all_gather, exchange, left, failed };
  //! A block up to this size is copied behind its header, and no stripe but the last is shorter.
  static constexpr std::size_t short_bytes = std::size_t{1} << 15;

  kinds kind = kinds::left;
  std::int32_t blamed = -1;  //!< After a failure: the rank that caused it. The block is a text.
  std::uint64_t bytes = 0;

  [[nodiscard]] bool is_last() const noexcept { return kind >= kinds::left; }
  [[nodiscard]] bool is_short() const noexcept { return bytes <= short_bytes; }
  [[nodiscard]] std::string_view operation() const noexcept {
    return kind == kinds::all_gather ? "all_gather" : "exchange";
  }
  //! Calls f(connection, offset, length) for each stripe of a long block, until it returns false.
  template <class F>
  bool for_each_stripe(int connections, F const& f) const {
    auto const count = at(connections);
    auto const stripe =
        std::clamp<std::size_t>((bytes + count - 1) / count, short_bytes, gloo_slot_bytes);
    for (std::size_t i = 0; !is_short() && i * stripe < bytes; ++i) {
      auto const length = std::min<std::size_t>(stripe, bytes - i * stripe);
      if (!f(static_cast<int>(i % count), i * stripe, length)) return false;
    }
    return true;
  }
};

//! The Gloo messages that carry one header and its block to one peer.
class gloo_sending {
 public:
  //! Hands the messages to Gloo. A long `block` must stay until they are sent, or until release().
  void post(gloo_mesh const& mesh, int peer, gloo_header header, std::span<std::byte const> block) {
    header.bytes = block.size();
    head_.resize(sizeof(header) + (header.is_short() ? block.size() : 0));
    std::memcpy(head_.data(), &header, sizeof(header));
    if (header.is_short()) std::ranges::copy(block, head_.begin() + sizeof(header));
    head_buffer_ = mesh.buffer_of(head_);
    mesh.pair(peer, 0).send(head_buffer_.get(), gloo_tag, 0, head_.size());
    unsent_ = 1;
    if (!header.is_short()) block_buffer_ = mesh.buffer_of(block);
    header.for_each_stripe(mesh.connections(peer), [&](int i, auto offset, auto length) {
      mesh.pair(peer, i).send(block_buffer_.get(), gloo_tag, offset, length);
      return ++unsent_ > 0;
    });
  }
  //! Returns the buffer of the next message to wait for, or null once the kernel has all of them.
  [[nodiscard]] ::gloo::transport::UnboundBuffer* unsent() const noexcept {
    return unsent_ == 0 ? nullptr : unsent_ == 1 ? head_buffer_.get() : block_buffer_.get();
  }
  void count_sent() noexcept { --unsent_; }
  //! Ends Gloo's access to the memory. If messages are unsent, close their connections first.
  void release() noexcept {
    head_buffer_.reset();
    block_buffer_.reset();
    unsent_ = 0;
  }

 private:
  std::vector<std::byte> head_;
  gloo_buffer head_buffer_, block_buffer_;
  std::int64_t unsent_ = 0;
};

//! Serves one operation after the other, and keeps its memory for the next.
struct gloo_operation {
  //! What the operation exchanges with one peer.
  struct part {
    std::span<std::byte const> out;
    std::span<std::byte> in;
    gloo_sending sending;
    bool can_leave = false;  //!< Whether the connections have worked so far.
    bool is_sent = false, is_received = false;
  };
  static constexpr std::int64_t unused = -1;

  std::int64_t number = unused;
  std::int64_t shown_number = 0;  //!< Its number among the caller's operations.
  gloo_header header;
  std::int64_t gathered_bytes = -1;  //!< See collective_name::bytes.
  std::vector<part> parts;           //!< One per rank.
  int open_halves = 0;               //!< How many blocks have yet to be sent or received.

  [[nodiscard]] std::string description() const {
    return concat({describe(collective_name{header.operation(), gathered_bytes}), " (operation ",
                   shown_number, ")"});
  }
  //! Returns the peers that have not sent their block, or else those that have not taken theirs.
  [[nodiscard]] std::vector<int> missing() const {
    std::vector<int> ranks;
    for (auto const flag : {&part::is_received, &part::is_sent}) {
      if (!ranks.empty()) break;
      for (int r = 0; r < std::ssize(parts); ++r) {
        if (!(parts[at(r)].*flag)) ranks.push_back(r);
      }
    }
    return ranks;
  }
};

}  // namespace scape::detail
