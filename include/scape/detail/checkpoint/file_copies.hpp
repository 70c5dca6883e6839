// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Copies files between ranks, in stages that copy_pace fits to the link. A stage has rounds of
//! bounded size. All ranks of the job meet after each stage, so that none waits for a whole file.
//!
//! A file travels with its hash after it, and gets its final name only if that matches. A rank
//! whose disk fails still takes part in all rounds. It sends a wrong hash for a file that it could
//! not read, and all ranks throw at the end.

#include <algorithm>
#include <array>
#include <cerrno>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <ios>
#include <memory>
#include <numeric>
#include <span>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/checkpoint/copy_pace.hpp>
#include <scape/detail/checkpoint/durable_file.hpp>
#include <scape/detail/checkpoint/hashing_stream.hpp>
#include <scape/detail/checkpoint/site_network.hpp>

namespace scape::detail {

//! One end of a copy: a file on this rank's disk, and the other end's rank in the communicator.
struct file_copy {
  std::filesystem::path path;
  std::int64_t bytes = 0;
  int peer = 0;
};

inline constexpr std::int64_t copy_hash_bytes = sizeof(std::uint64_t);

//! Returns how many of the `length` bytes at `offset` of a copy belong to the file. The others
//! belong to its hash.
[[nodiscard]] inline std::size_t bytes_in_file(file_copy const& copy, std::int64_t offset,
                                               std::size_t length) noexcept {
  return std::min(at(std::max<std::int64_t>(copy.bytes - offset, 0)), length);
}

class file_sender {
 public:
  explicit file_sender(file_copy const& copy) : copy_(&copy), in_(copy.path, std::ios::binary) {}

  //! Fills `piece` with the bytes at `offset`. The pieces must come in order.
  void read(std::int64_t offset, std::span<std::byte> piece) {
    auto const data = piece.first(bytes_in_file(*copy_, offset, piece.size()));
    in_.read(reinterpret_cast<char*>(data.data()), std::ssize(data));
    hash_.add(data);
    if (data.size() == piece.size()) return;
    std::uint64_t const hash = has_failed() ? ~hash_.value() : hash_.value();
    auto const sent = at(offset + std::ssize(data) - copy_->bytes);
    std::ranges::copy(std::as_bytes(std::span(&hash, 1)).subspan(sent, piece.size() - data.size()),
                      piece.begin() + std::ssize(data));
  }
  [[nodiscard]] bool has_failed() const { return in_.fail(); }

 private:
  file_copy const* copy_;
  std::ifstream in_;
  xxh64 hash_;
};

//! Its functions throw std::system_error if the file cannot be written.
class file_receiver {
 public:
  explicit file_receiver(file_copy const& copy) : copy_(&copy), file_(copy.path) {}

  //! Takes the bytes at `offset`. The pieces must come in order.
  void write(std::int64_t offset, std::span<std::byte const> piece) {
    auto const data = piece.first(bytes_in_file(*copy_, offset, piece.size()));
    hash_.add(data);
    out_.sputn(reinterpret_cast<char const*>(data.data()), std::ssize(data));
    if (out_.pubsync() != 0) throw_errno(out_.error());
    if (data.size() == piece.size()) return;
    auto const received = offset + std::ssize(data) - copy_->bytes;
    std::ranges::copy(piece.subspan(data.size()),
                      std::as_writable_bytes(std::span(&senders_hash_, 1)).begin() + received);
  }
  //! Gives the file its final name, and returns true, if it has arrived intact.
  [[nodiscard]] bool commit() {
    if (hash_.value() != senders_hash_) return false;
    file_.commit();
    return true;
  }

 private:
  file_copy const* copy_;
  durable_file file_;
  descriptor_buffer out_{file_.get()};
  xxh64 hash_;
  std::uint64_t senders_hash_ = 0;
};

//! One rank's copies on one level of the job.
class file_copies {
 public:
  //! Both ends must list the files between them in the same order. `net` must outlive the object.
  file_copies(site_network const& net, level where, std::vector<file_copy> out,
              std::vector<file_copy> in)
      : net_(&net),
        where_(where),
        out_(std::move(out)),
        in_(std::move(in)),
        peers_(at(where == level::within_node ? net.ranks_per_node
                                              : net.who.size / net.ranks_per_node)) {
    std::ranges::stable_sort(out_, {}, &file_copy::peer);
    std::ranges::stable_sort(in_, {}, &file_copy::peer);
    for (auto i = out_.size(); i-- > 0;) peers_[at(out_[i].peer)].next_out = i;
    for (auto i = in_.size(); i-- > 0;) peers_[at(in_[i].peer)].next_in = i;
  }

  //! Collective over the whole job. Throws checkpoint_error on all ranks if any copy has failed.
  void run(std::size_t round_bytes) {
    using clock = std::chrono::steady_clock;
    struct stage {
      copy_pace::duration took;
      std::int64_t left;
    };
    copy_pace pace;
    for (std::int64_t first = 0, left = 1; left > 0;) {
      auto const start = clock::now();
      left = run_stage(first, pace.bytes(), round_bytes);
      first += pace.bytes();
      auto const ranks = net_->gather(std::vector{
          stage{std::chrono::duration_cast<copy_pace::duration>(clock::now() - start), left}});
      pace.record(std::ranges::max(ranks, {}, &stage::took).took);
      left = std::ranges::max(ranks, {}, &stage::left).left;
    }
    // A sender's failure explains a receiver's mismatch, so it is reported first.
    auto const mismatches = net_->ask_all([&] {
      if (!failure_.empty()) fail_checkpoint(net_->who, failure_);
      return mismatches_;
    });
    auto const first = std::ranges::find_if(mismatches, [](auto count) { return count > 0; });
    if (first == mismatches.end()) return;
    fail_checkpoint(net_->who, "a file from another site has reached rank " +
                                   std::to_string(first - mismatches.begin()) +
                                   " with a wrong checksum; check the network");
  }

 private:
  struct peer {
    std::size_t next_out = 0, next_in = 0;  // These index the copies that are under way.
    std::unique_ptr<file_sender> sender;
    std::unique_ptr<file_receiver> receiver;
  };

  //! Moves the bytes [first, first + count) of what this rank has for each peer, and of what each
  //! has for it. Returns the most bytes that are left for one peer.
  std::int64_t run_stage(std::int64_t first, std::int64_t count, std::size_t round_bytes) {
    int const rank = net_->who.rank, width = net_->ranks_per_node;
    int const own = where_ == level::within_node ? rank % width : rank / width;
    run_traffic traffic{.holders = std::vector<int>(peers_.size()), .is_sum = false};
    std::iota(traffic.holders.begin(), traffic.holders.end(), 0);
    std::int64_t longest = 0;
    for (bool const sends : {true, false}) {
      std::vector<std::int64_t> offsets(peers_.size());
      for (auto const& copy : sends ? out_ : in_) {
        auto& offset = offsets[at(copy.peer)];
        reshard_run const whole{sends ? own : copy.peer, sends ? copy.peer : own, 0, 0,
                                copy.bytes + copy_hash_bytes};
        if (auto const piece = whole.cut(first - offset, count); piece.length > 0)
          (sends ? traffic.out : traffic.in).push_back(piece);
        offset += whole.length;
        longest = std::max(longest, offset);
      }
    }
    traffic.read = [this](reshard_run const& piece, std::byte* to) { send(piece, to); };
    net_->exchange(where_, traffic, std::min(round_bytes, at(count) * peers_.size()),
                   [this](reshard_run const& piece, auto bytes) { receive(piece, bytes); });
    return longest - first - count;
  }

  static bool ends(file_copy const& copy, reshard_run const& piece) noexcept {
    return piece.from + piece.length == copy.bytes + copy_hash_bytes;
  }

  void send(reshard_run const& piece, std::byte* to) {
    auto& other = peers_[at(piece.target)];
    auto const& copy = out_[other.next_out];
    if (piece.from == 0) other.sender = std::make_unique<file_sender>(copy);
    constexpr std::int64_t most = 4 << 20;
    for (std::int64_t done = 0; done < piece.length; done += most) {
      buffer_.resize(at(std::min(most, piece.length - done)));
      other.sender->read(piece.from + done, buffer_);
      net_->copy(net_->who, to + done, buffer_.data(), buffer_.size());
    }
    if (!ends(copy, piece)) return;
    if (other.sender->has_failed()) failure_ = "cannot read '" + copy.path.string() + "'";
    other.sender.reset();
    ++other.next_out;
  }
  void receive(reshard_run const& piece, std::span<std::byte const> bytes) {
    auto& other = peers_[at(piece.source)];
    auto const& copy = in_[other.next_in];
    bool const is_last = ends(copy, piece);
    if (is_last) ++other.next_in;
    try {
      if (piece.from == 0) {
        std::filesystem::create_directories(copy.path.parent_path());
        other.receiver = std::make_unique<file_receiver>(copy);
      }
      if (!other.receiver) return;
      other.receiver->write(piece.from, bytes);
      if (!is_last) return;
      if (!other.receiver->commit()) ++mismatches_;
    } catch (std::system_error const& e) {
      failure_ = "cannot write '" + copy.path.string() + "': " + e.code().message();
    }
    other.receiver.reset();
  }

  site_network const* net_;
  level where_;
  std::vector<file_copy> out_, in_;
  std::vector<peer> peers_;
  std::vector<std::byte> buffer_;
  std::string failure_;
  std::int64_t mismatches_ = 0;
};

}  // namespace scape::detail
