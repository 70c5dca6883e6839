// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank of a Gloo communicator: its operations in flight, its timeout, its failure and its end.
//!
//! Gloo's waits cannot be polled, so threads do them: one sends, and one per peer copies what has
//! arrived to its destination. Messages therefore move while the caller computes.
//!
//! A rank that ends tells its peers why, and they answer by closing the connections. It then stops
//! its threads and releases all buffers. Only then does a failed wait throw, so nothing accesses
//! the caller's memory afterwards.

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/base/comm_lock.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/gloo/inbox.hpp>
#include <scape/detail/comm/gloo/mesh.hpp>
#include <scape/detail/comm/gloo/operation.hpp>
#include <scape/detail/comm/gloo/sockets.hpp>
#include <scape/detail/comm/gloo/verdict.hpp>
#include <scape/detail/comm/long_wait.hpp>
#include <scape/error.hpp>

namespace scape::detail {

class gloo_engine {
 public:
  using counts = std::span<std::int64_t const>;

  gloo_engine(caller who, gloo_mesh mesh, std::chrono::milliseconds deadline)
      : who_(who),
        deadline_(deadline),
        host_(mesh.host()),
        mesh_(std::make_unique<gloo_mesh>(std::move(mesh))),
        peers_(at(who.size)) {
    for_each_peer([&](int r) {
      auto& p = peers_[at(r)];
      p.link = mesh_->link_to(r);
      for (int i = 0; i < mesh_->connections(r); ++i)
        p.inboxes.emplace_back(*mesh_, r, i, slots_for(r));
    });
    try {
      for_each_peer(
          [&](int r) { peers_[at(r)].thread = thread_for_sockets([this, r] { receive(r); }); });
      sender_ = thread_for_sockets([this] { send(); });
    } catch (...) {
      abort("a thread cannot be started");
      disconnect();
      throw;
    }
  }
  gloo_engine(gloo_engine const&) = delete;
  gloo_engine& operator=(gloo_engine const&) = delete;
  //! Waits until the peers have all that this rank has sent, at most for the timeout.
  ~gloo_engine() {
    std::unique_lock lock(mutex_);
    if (std::uncaught_exceptions() > exceptions_) blame_self("an exception destroyed it");
    if (std::ranges::any_of(operations_, [](auto const& op) { return op->open_halves > 0; }))
      blame_self("it destroyed its communicator before its operations were complete");
    is_ending_ = true;
    wake_all();
    lock.unlock();
    sender_.join();
  }

  [[nodiscard]] int rank() const noexcept { return who_.rank; }
  [[nodiscard]] int size() const noexcept { return who_.size; }
  [[nodiscard]] std::string const& host() const noexcept { return host_; }
  [[nodiscard]] gloo_mesh::link link_to(int r) const noexcept { return peers_[at(r)].link; }
  [[nodiscard]] comm_lock& lender() noexcept { return loan_; }
  //! Makes errors number the operations from here on, without those that set the engine up.
  void restart_numbers() noexcept { first_shown_ = started_; }

  gloo_operation* all_gather(std::span<std::byte const> send, std::span<std::byte> recv,
                             counts bytes) {
    return start(gloo_header::kinds::all_gather, std::ssize(recv), [&](auto& part, std::size_t r) {
      part.out = send;
      part.in = take_front(recv, bytes[r]);
    });
  }
  gloo_operation* exchange(std::span<std::byte const> send, counts send_bytes,
                           std::span<std::byte> recv, counts recv_bytes) {
    return start(gloo_header::kinds::exchange, -1, [&](auto& part, std::size_t r) {
      part.out = take_front(send, send_bytes[r]);
      part.in = take_front(recv, recv_bytes[r]);
    });
  }

  //! Ends the communicator by this rank's own fault, unless something else has. It does not wait.
  void abort(std::string const& why) {
    std::lock_guard const lock(mutex_);
    blame_self(why);
  }
  void check() {
    std::lock_guard const lock(mutex_);
    if (failure_) throw_failure("check");
  }

  // basic_handle calls the following functions.

  static void expect_thread(gloo_operation const*) noexcept {}
  void wait(gloo_operation* op, host_context const&) {
    std::unique_lock lock(mutex_);
    if (!finish(lock, *op)) throw_failure(op->header.operation());
  }
  bool ready(gloo_operation* op) {
    std::unique_lock lock(mutex_);
    if (op->open_halves > 0) give_up_if_hopeless(*op, clock::time_point::max());
    if (op->open_halves > 0 && !failure_) return false;
    if (!finish(lock, *op)) throw_failure(op->header.operation());
    return true;
  }
  void settle(gloo_operation* op) noexcept {
    std::unique_lock lock(mutex_);
    finish(lock, *op);
  }
  void abandon(gloo_operation* op) noexcept {
    std::unique_lock lock(mutex_);
    blame_self("it abandoned " + op->description() + " because of an exception");
    finish(lock, *op);
  }

 private:
  using clock = std::chrono::steady_clock;
  //! How long a failed rank waits for its peers to hear of it, and how long they then give an
  //! operation to which it had done its part.
  static constexpr std::chrono::milliseconds grace{500};

  struct failure {
    int peer;
    std::string text;
  };
  struct peer {
    gloo_mesh::link link;
    std::vector<gloo_inbox> inboxes;  // There is one per connection.
    gloo_sending farewell;
    bool has_ended = false;  // Nothing more arrives from it.
    std::thread thread;
  };

  template <class Byte>
  static std::span<Byte> take_front(std::span<Byte>& rest, std::int64_t count) noexcept {
    return std::exchange(rest, rest.subspan(at(count))).first(at(count));
  }
  //! Calls f(r) for every peer, the next rank first, so that not all turn to the same one at once.
  template <class F>
  void for_each_peer(F const& f) const {
    for (int i = 1; i < size(); ++i) f((rank() + i) % size());
  }
  //! A connection's slots must hold what it carries in a round trip, which on stock Linux is 3 MB.
  //! With many connections, they share 256 MiB.
  [[nodiscard]] std::size_t slots_for(int r) const noexcept {
    bool const is_long = mesh_->connections(r) > 1 || link_to(r).round_trip >= long_round_trip;
    return std::clamp<std::size_t>(1024 / at(mesh_->connections()), 8, is_long ? 32 : 16);
  }

  // The following functions run on the caller's thread. All but start() need the mutex.

  //! set_blocks(part, r) is called for each rank in order.
  template <class F>
  gloo_operation* start(gloo_header::kinds kind, std::int64_t gathered, F const& set_blocks) {
    loan_.await();
    std::unique_lock lock(mutex_);
    gloo_header const header{kind};
    if (failure_) throw_failure(header.operation());
    auto* op = find(gloo_operation::unused);
    if (op == nullptr) op = operations_.emplace_back(std::make_unique<gloo_operation>()).get();
    op->parts.resize(at(size()));
    for (std::size_t r = 0; r < op->parts.size(); ++r) {
      set_blocks(op->parts[r], r);
      op->parts[r].is_sent = op->parts[r].is_received = r == at(rank());
    }
    op->header = header;
    op->gathered_bytes = gathered;
    op->open_halves = 2 * (size() - 1);
    op->shown_number = started_ - first_shown_;
    op->number = started_++;
    wake_threads();
    lock.unlock();
    auto const& own = op->parts[at(rank())];
    copy_bytes(own.in.data(), own.out.data(), std::ssize(own.out));
    return op;
  }
  [[nodiscard]] gloo_operation* find(std::int64_t number) const noexcept {
    auto const found =
        std::ranges::find(operations_, number, [](auto const& op) { return op->number; });
    return found == operations_.end() ? nullptr : found->get();
  }
  //! Waits for an operation, and returns whether it has succeeded.
  bool finish(std::unique_lock<std::mutex>& lock, gloo_operation& op) {
    auto const until = clock::now() + deadline_;
    long_wait watch({op.header.operation(), rank(), size()});
    while (op.open_halves > 0 && !has_ended_) {
      give_up_if_hopeless(op, until);
      watch.check([&] { return op.missing(); });
      auto const wake = std::min({until, doomed_from_, watch.due()});
      done_.wait_until(lock, failure_ ? clock::now() + grace : wake);
    }
    if (op.open_halves > 0) return false;
    watch.end();
    op.number = gloo_operation::unused;
    return true;
  }
  void give_up_if_hopeless(gloo_operation const& op, clock::time_point until) {
    if (failure_) return;
    int deserter = -1;
    for_each_peer([&](int r) {
      if (peers_[at(r)].has_ended && !op.parts[at(r)].is_received) deserter = r;
    });
    auto const now = clock::now();
    if (heard_ && (deserter >= 0 || now >= std::min(until, doomed_from_))) return fail(*heard_);
    if (deserter >= 0) {
      fail({deserter, concat({"rank ", deserter, " left without starting ", op.description()})});
    } else if (now >= until) {
      auto const late = op.missing();
      fail({late[0], concat({name_ranks(late), " did not start or finish ", op.description(),
                             " within ", deadline_.count(), " ms"})});
    }
  }
  void blame_self(std::string const& why) {
    fail({rank(), concat({"rank ", rank(), " failed: ", why})});
  }
  [[noreturn]] void throw_failure(std::string_view operation) const {
    auto const [blamed, text] = failure_.value_or(failure{rank(), "it has ended"});
    throw peer_error(std::string(operation), text, blamed, rank(), size());
  }

  // The following functions run on any thread, and need the mutex.

  void fail(failure cause) {
    if (is_ending_) return;
    failure_ = std::move(cause);
    is_ending_ = true;
    wake_all();
  }
  //! Notes that a peer has failed or is lost. The first such news names the cause.
  void hear(failure cause) {
    if (heard_) return;
    heard_ = std::move(cause);
    doomed_from_ = clock::now() + grace;
    done_.notify_all();
  }
  void hear_of_loss(int r, std::exception const& e) {
    hear({r, concat({"the connection to rank ", r, " is lost: ", gloo_text(e)})});
  }
  void complete(gloo_operation& op, bool& flag) {
    flag = true;
    if (--op.open_halves == 0) done_.notify_all();
  }
  void wake_threads() {
    work_.notify_all();
    if (awaited_send_ != nullptr) std::exchange(awaited_send_, nullptr)->abortWaitSend();
  }
  void wake_all() {
    wake_threads();
    done_.notify_all();
  }

  // The following functions run on the thread that receives from rank r.

  void receive(int r) noexcept {
    auto& p = peers_[at(r)];
    std::optional<failure> cause;
    try {
      for (auto& each : p.inboxes) each.post();
      for (std::int64_t number = 0; receive_one(r, number, cause); ++number) p.inboxes[0].post();
    } catch (std::exception const& e) {
      std::lock_guard const lock(mutex_);
      hear_of_loss(r, e);
    }
    {
      std::lock_guard const lock(mutex_);
      if (cause) hear(std::move(*cause));
      p.has_ended = true;
      wake_all();
    }
    mesh_->close(r);
  }
  //! Receives the peer's part of an operation, and returns whether another may follow. If the peer
  //! has failed instead, it sets `cause`.
  bool receive_one(int r, std::int64_t number, std::optional<failure>& cause) {
    auto& inboxes = peers_[at(r)].inboxes;
    auto const* const slot = inboxes[0].next();
    if (slot == nullptr) return false;
    gloo_header header;
    std::memcpy(&header, slot, sizeof(header));
    auto const* const behind = slot + sizeof(header);
    if (header.kind == gloo_header::kinds::failed) {
      bool const blames_other = header.blamed >= 0 && header.blamed != rank();
      cause = failure{blames_other ? header.blamed : r,
                      {reinterpret_cast<char const*>(behind),
                       std::min<std::size_t>(header.bytes, header.short_bytes)}};
    }
    if (header.is_last()) return false;

    auto* const op = await_start(r, number, header);
    auto* const target = op == nullptr ? nullptr : op->parts[at(r)].in.data();
    if (target != nullptr && header.is_short()) std::memcpy(target, behind, header.bytes);
    bool const is_whole = header.for_each_stripe(static_cast<int>(inboxes.size()),
                                                 [&](int i, auto offset, auto length) {
                                                   auto const* const stripe = inboxes[at(i)].next();
                                                   if (stripe != nullptr && target != nullptr)
                                                     std::memcpy(target + offset, stripe, length);
                                                   inboxes[at(i)].post();
                                                   return stripe != nullptr;
                                                 });
    std::lock_guard const lock(mutex_);
    if (is_whole && op != nullptr) complete(*op, op->parts[at(r)].is_received);
    return is_whole;
  }
  //! Waits until this rank has started the operation too. Returns null if the block is unwanted,
  //! because this rank has ended or expects another.
  gloo_operation* await_start(int r, std::int64_t number, gloo_header const& header) {
    std::unique_lock lock(mutex_);
    work_.wait(lock, [&] { return number < started_ || is_ending_; });
    if (is_ending_) return nullptr;
    auto* const op = find(number);
    auto const expected = op->parts[at(r)].in.size();
    if (header.kind == op->header.kind && header.bytes == expected) return op;
    fail({r, concat({"rank ", rank(), " started ", op->header.operation(), " of ", expected,
                     " bytes from rank ", r, ", rank ", r, " ", header.operation(), " of ",
                     header.bytes, " bytes to rank ", rank(), " as operation ", op->shown_number,
                     "; every rank must start the same operations in the same order"})});
    return nullptr;
  }

  // The following functions run on the sending thread.

  void send() noexcept {
    std::unique_lock lock(mutex_);
    for (std::int64_t posted = 0, sent = 0; posted < started_ || !is_ending_;) {
      if (size() > 1 && posted < started_) {
        post(lock, *find(posted++));
      } else if (size() > 1 && sent < posted) {
        sent += await_send(lock, *find(sent)) ? 1 : 0;
      } else {
        sent = posted = started_;
        work_.wait(lock, [&] { return posted < started_ || is_ending_; });
      }
    }
    say_farewell(lock);
    lock.unlock();
    disconnect();
    lock.lock();
    has_ended_ = true;
    done_.notify_all();
  }
  //! Calls f(), which uses the connections to rank r, without the mutex. Returns false if it
  //! throws.
  template <class F>
  bool on_connections(std::unique_lock<std::mutex>& lock, int r, F const& f) {
    lock.unlock();
    try {
      f();
      lock.lock();
      return true;
    } catch (std::exception const& e) {
      lock.lock();
      // The peer's last header, if it has sent one, names the cause better.
      auto const is_known = [&] { return peers_[at(r)].has_ended || is_ending_; };
      awaited_send_ = nullptr;
      if (!work_.wait_for(lock, grace / 2, is_known)) hear_of_loss(r, e);
      return false;
    }
  }
  void post(std::unique_lock<std::mutex>& lock, gloo_operation& op) {
    for_each_peer([&](int r) {
      auto& part = op.parts[at(r)];
      part.can_leave = !peers_[at(r)].has_ended && on_connections(lock, r, [&] {
        part.sending.post(*mesh_, r, op.header, part.out);
      });
    });
  }
  //! Waits for one of an operation's messages, or until there is other work. Returns whether all of
  //! them have left.
  bool await_send(std::unique_lock<std::mutex>& lock, gloo_operation& op) {
    auto const unsent = [&] {
      return std::ranges::find(op.parts, false, &gloo_operation::part::is_sent);
    };
    auto& part = *unsent();
    if (!part.can_leave) {
      work_.wait(lock);
    } else if (auto* const buffer = awaited_send_ = part.sending.unsent()) {
      part.can_leave = on_connections(lock, static_cast<int>(&part - op.parts.data()), [&] {
        if (buffer->waitSend(nullptr, gloo_forever)) part.sending.count_sent();
      });
      awaited_send_ = nullptr;
    } else {
      part.sending.release();
      complete(op, part.is_sent);
    }
    return unsent() == op.parts.end();
  }
  void say_farewell(std::unique_lock<std::mutex>& lock) {
    gloo_header header;
    std::string text;
    if (failure_) {
      header = {gloo_header::kinds::failed, failure_->peer};
      text = failure_->text.substr(0, gloo_header::short_bytes);
    }
    for_each_peer([&](int r) {
      if (peers_[at(r)].has_ended) return;
      on_connections(lock, r, [&] {
        peers_[at(r)].farewell.post(*mesh_, r, header, std::as_bytes(std::span(text)));
      });
    });
    work_.wait_for(lock, failure_ ? grace : deadline_, [&] {
      return std::ranges::count(peers_, true, &peer::has_ended) == size() - 1;
    });
  }
  //! Stops the receiving threads, which close the connections, and releases all that Gloo holds.
  void disconnect() noexcept {
    for (auto const& p : peers_) {
      for (auto const& each : p.inboxes) each.interrupt();
    }
    for (auto& p : peers_) {
      if (p.thread.joinable()) p.thread.join();
      p.inboxes.clear();
      p.farewell.release();
    }
    for (auto const& op : operations_) {
      for (auto& part : op->parts) part.sending.release();
    }
    mesh_.reset();
  }

  caller who_;
  std::chrono::milliseconds deadline_;
  int exceptions_ = std::uncaught_exceptions();
  std::string host_;
  std::unique_ptr<gloo_mesh> mesh_;
  comm_lock loan_;

  // The mutex guards the members after it, and the flags of operations and peers.
  std::mutex mutex_;
  std::condition_variable work_, done_;  // The threads wait for the first, callers for the second.
  std::vector<peer> peers_;
  std::vector<std::unique_ptr<gloo_operation>> operations_;
  std::int64_t started_ = 0, first_shown_ = 0;
  ::gloo::transport::UnboundBuffer* awaited_send_ = nullptr;
  std::optional<failure> failure_, heard_;
  clock::time_point doomed_from_ = clock::time_point::max();
  bool is_ending_ = false, has_ended_ = false;
  std::thread sender_;
};

}  // namespace scape::detail
