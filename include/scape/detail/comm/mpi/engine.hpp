// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank of an MPI communicator: its operations in flight, its deadline, its failure, its end.
//!
//! A rank that cannot go on tells all others (mpi_roll_call), which look for that whenever they
//! look at an operation that is not complete. What MPI may still touch after a failure moves to
//! mpi_cleanup, which frees it when MPI is done with it.

#include <mpi.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <limits>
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
#include <scape/detail/comm/long_wait.hpp>
#include <scape/detail/comm/mpi/operation.hpp>
#include <scape/detail/comm/mpi/recovery.hpp>
#include <scape/detail/comm/mpi/remains.hpp>
#include <scape/detail/comm/mpi/roll_call.hpp>
#include <scape/detail/comm/mpi/support.hpp>
#include <scape/detail/comm/mpi/typed_collective.hpp>
#include <scape/error.hpp>
#include <scape/workspace.hpp>

namespace scape {

struct mpi_options {
  //! How long a rank waits for others to do their part of an operation, and for the transfer.
  std::chrono::milliseconds deadline = std::chrono::seconds(60);
  //! Moves long messages on while the rank computes, which MPI by itself hardly does, for a
  //! twentieth of a core. Needs MPI_THREAD_MULTIPLE.
  bool progress_thread = false;
  //! The most elements (bytes, in the byte operations) per call of MPI; longer messages are split.
  //! Equal on all ranks.
  std::int64_t count_limit = std::numeric_limits<int>::max();
};

namespace detail {

//! Links are long if the shortest collective always takes this long. Tests change it.
inline std::chrono::microseconds mpi_long_trip = std::chrono::milliseconds(2);

class mpi_engine {
 public:
  //! A rank of `comm`, or of a duplicate, which all ranks make together.
  mpi_engine(std::string_view name, MPI_Comm comm, bool owner, mpi_options const& options)
      : who_(describe(name, comm)),
        owner_(owner),
        deadline_(
            std::min<std::chrono::milliseconds>(options.deadline, std::chrono::hours(24 * 365))) {
    expect(deadline_.count() >= 0, who_, "the deadline is negative");
    check_mpi(MPI_Query_thread(&thread_level_), who_, "MPI_Query_thread");
    wire_.count_limit = options.count_limit;
    expect(wire_.count_limit >= 1 && wire_.count_limit <= std::numeric_limits<int>::max(), who_,
           "count_limit is " + std::to_string(wire_.count_limit) + ", expected 1 to INT_MAX");
    expect(!options.progress_thread || thread_level_ == MPI_THREAD_MULTIPLE, who_,
           "progress_thread needs MPI_THREAD_MULTIPLE, but MPI was initialised with " +
               std::string(mpi_thread_name(thread_level_)));
    expect_thread(name);
    wire_.comm = owner ? duplicate(comm) : comm;
    check_mpi(MPI_Comm_get_errhandler(wire_.comm, &callers_), who_, "MPI_Comm_get_errhandler");
    check_mpi(MPI_Comm_set_errhandler(wire_.comm, MPI_ERRORS_RETURN), who_,
              "MPI_Comm_set_errhandler");
    int* largest_tag = nullptr;
    int found = 0;
    check_mpi(MPI_Comm_get_attr(MPI_COMM_WORLD, MPI_TAG_UB, &largest_tag, &found), who_,
              "MPI_Comm_get_attr");
    if (found != 0) wire_.largest_tag = *largest_tag;
    wire_.long_links = owner && size() > 1 && has_long_links();
    roll_ = std::make_shared<mpi_roll_call>(wire_.comm, rank(), size());
    if (!options.progress_thread) return;
    progress_.emplace(wire_.comm, mpi_wire::unused_tag, [this] {
      // Never blocks: whoever holds the mutex may be joining this thread.
      if (std::unique_lock const lock(mutex_, std::try_to_lock); lock) follow_up({});
    });
  }
  mpi_engine(mpi_engine const&) = delete;
  mpi_engine& operator=(mpi_engine const&) = delete;
  ~mpi_engine() = default;

  [[nodiscard]] int rank() const noexcept { return who_.rank; }
  [[nodiscard]] int size() const noexcept { return who_.size; }
  [[nodiscard]] MPI_Comm native_handle() const noexcept { return wire_.comm; }

  mpi_operation* all_gather(std::span<std::byte const> send, std::span<std::byte> recv,
                            std::span<std::int64_t const> counts) {
    auto const lock = take_turn();
    auto& operation = begin({"all_gather", std::ssize(recv)});
    copy_bytes(recv.data() + block_begin(counts, rank()), send.data(), std::ssize(send));
    for_each_peer(recv, counts, [&](int r, auto block) { operation.post(wire_, block, r); });
    for_each_peer(recv, counts, [&](int r, auto) { operation.post(wire_, send, r); });
    return &operation;
  }

  mpi_operation* exchange(std::span<std::byte const> send,
                          std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                          std::span<std::int64_t const> recv_counts) {
    auto const lock = take_turn();
    auto& operation = begin({"exchange"});
    auto const post = [&](int r, auto block) { operation.post(wire_, block, r); };
    copy_bytes(recv.data() + block_begin(recv_counts, rank()),
               send.data() + block_begin(send_counts, rank()),
               send_counts[static_cast<std::size_t>(rank())]);
    for_each_peer(recv, recv_counts, post);
    for_each_peer(send, send_counts, post);
    return &operation;
  }

  //! Starts a typed operation. `fold` is null unless it reduces.
  mpi_operation* start(typed_call const& call, fold_function fold) {
    auto const lock = take_turn();
    if (call.is_message()) return start_message(call);
    auto& collective = unused_collective();
    collective.prepare(call, fold);
    auto& operation = begin({name_of(call.kind)});
    operation.set_type(call);
    collective.start(operation);
    if (operation.has_follow_up) follow_ups_.push_back(&collective);
    return &operation;
  }

  //! Returns when the operation is complete; throws if it never will be.
  void wait(mpi_operation* operation, host_context const& ctx) {
    --handles_;
    if (!finish(*operation, ctx)) throw_failure(operation->name.operation);
  }

  //! Whether the operation is complete by now. Throws if it never will be.
  bool ready(mpi_operation* operation) {
    bool const complete = advance(*operation, false, {});
    if (!complete && !has_failed()) return false;
    --handles_;
    if (!complete) throw_failure(operation->name.operation);
    return true;
  }

  //! Waits and does not throw: a failure shows at the rank's next operation.
  void settle(mpi_operation* operation) noexcept {
    --handles_;
    finish(*operation, {});
  }

  //! Ends the communicator because an exception destroys the operation's handle.
  void abandon(mpi_operation const* operation) noexcept {
    --handles_;
    fail("it abandoned " + detail::describe(*operation) + " because of an exception");
  }

  //! Ends the communicator by this rank's own fault, unless something else has. `code`: MPI's.
  void fail(std::string const& why, int code = MPI_SUCCESS) noexcept {
    fail({rank(), "rank " + std::to_string(rank()) + " failed: " + why, code});
  }

  void expect_thread(mpi_operation const* operation) const {
    expect_thread(operation->name.operation);
  }
  //! Throws unless MPI lets this thread call it.
  void expect_thread(std::string_view operation) const {
    if (thread_level_ >= MPI_THREAD_SERIALIZED) return;
    int main = 0;
    MPI_Is_thread_main(&main);
    expect(main != 0, {operation, rank(), size()}, [&] {
      return "called from a thread that did not initialise MPI, which needs MPI_THREAD_SERIALIZED "
             "or more, but MPI was initialised with " +
             std::string(mpi_thread_name(thread_level_));
    });
  }

  //! See comm_lock::of().
  [[nodiscard]] comm_lock& lender(caller op) {
    expect(thread_level_ == MPI_THREAD_MULTIPLE, op, [&] {
      return "host staging or a delay needs MPI_THREAD_MULTIPLE, but MPI was initialised with " +
             std::string(mpi_thread_name(thread_level_));
    });
    return loan_;
  }

  //! Ends this rank. Returns whether the engine may be deleted.
  [[nodiscard]] bool close() noexcept {
    progress_.reset();
    if (mpi_finalized()) return false;
    if (std::uncaught_exceptions() > exceptions_) {
      fail("an exception destroyed its communicator");
    } else if (unused_.size() < operations_.size()) {
      fail("it destroyed its communicator before its operations were complete");
    }
    if (!failure_ && (!owner_ || leave())) {
      if (owner_) MPI_Comm_free(&wire_.comm);
      if (roll_->started() > 0) mpi_recovery::note(failures_seen_, size(), deadline_);
      mpi_cleanup::flush();
    } else {
      if (!failure_) hand_over({});
      mpi_cleanup::instance().close(remains_);
    }
    if (!owner_) MPI_Comm_set_errhandler(wire_.comm, callers_);
    MPI_Errhandler_free(&callers_);
    return handles_ == 0;
  }

 private:
  using clock = std::chrono::steady_clock;
  //! A rank that has given up listens to its peers for at least this long.
  static constexpr std::chrono::milliseconds shortest_grace{500};

  //! For starting an operation.
  [[nodiscard]] std::unique_lock<std::recursive_mutex> take_turn() {
    loan_.await();
    return std::unique_lock(mutex_);
  }

  static caller describe(std::string_view name, MPI_Comm comm) {
    expect(mpi_initialized(), name,
           "MPI is not initialised; make a scape::mpi_environment or call MPI_Init_thread first");
    expect(!mpi_finalized(), name, "MPI is finalised already");
    expect(comm != MPI_COMM_NULL, name, "the communicator is MPI_COMM_NULL");
    int inter = 0, rank = 0, size = 0;
    check_mpi(MPI_Comm_test_inter(comm, &inter), name, "MPI_Comm_test_inter");
    expect(inter == 0, name, "an intercommunicator will not do");
    check_mpi(MPI_Comm_rank(comm, &rank), name, "MPI_Comm_rank");
    check_mpi(MPI_Comm_size(comm, &size), name, "MPI_Comm_size");
    return {name, rank, size};
  }

  [[nodiscard]] MPI_Comm duplicate(MPI_Comm comm) const {
    auto copy = std::make_unique<MPI_Comm>(MPI_COMM_NULL);  // MPI writes it even after a failure
    MPI_Request request = MPI_REQUEST_NULL;
    check_mpi(MPI_Comm_idup(comm, copy.get(), &request), who_, "MPI_Comm_idup");
    return result_of(request, std::move(copy));
  }

  //! Collective. Each all-reduce tells whether the one before was slow on any rank.
  [[nodiscard]] bool has_long_links() const {
    constexpr int probes = 6;
    bool slow = true;
    for (int i = 0; i < probes; ++i) {
      auto any = std::make_unique<int>(slow ? 1 : 0);
      auto const start = clock::now();
      MPI_Request request = MPI_REQUEST_NULL;
      check_mpi(MPI_Iallreduce(MPI_IN_PLACE, any.get(), 1, MPI_INT, MPI_MAX, wire_.comm, &request),
                who_, "MPI_Iallreduce");
      if (result_of(request, std::move(any)) == 0) return false;
      slow = clock::now() - start >= mpi_long_trip;
    }
    return true;
  }

  //! Waits for a collective of the constructor. At the deadline it leaks `result` and throws.
  template <class T>
  [[nodiscard]] T result_of(MPI_Request& request, std::unique_ptr<T> result) const {
    auto const until = clock::now() + deadline_;
    int here = 0;
    for (mpi_backoff pause;; pause()) {
      check_mpi(MPI_Test(&request, &here, MPI_STATUS_IGNORE), who_, "MPI_Test");
      if (here != 0) return *result;
      if (clock::now() < until) continue;
      static_cast<void>(result.release());
      ++mpi_failures;
      throw peer_error(
          std::string(who_.operation),
          "1 or more of the " + std::to_string(size()) + " ranks did not come" + within_deadline(),
          -1, rank(), size());
    }
  }

  [[nodiscard]] std::string within_deadline() const {
    return " within " + std::to_string(deadline_.count()) + " ms";
  }

  [[nodiscard]] mpi_operation& begin(collective_name const& name) {
    failures_seen_ = mpi_failures;
    return begin(name, roll_->started());
  }
  //! `started` counts the operations among which this one is numbered.
  [[nodiscard]] mpi_operation& begin(collective_name const& name, std::int64_t& started) {
    expect_thread(name.operation);
    if (failure_) throw_failure(name.operation);
    if (unused_.empty()) {
      unused_.reserve(operations_.size() + 1);
      unused_.push_back(operations_.emplace_back(std::make_unique<mpi_operation>()).get());
    }
    auto& operation = *unused_.back();
    unused_.pop_back();
    operation.begin(name);
    operation.number = started++;
    ++handles_;
    return operation;
  }

  mpi_operation* start_message(typed_call const& call) {
    auto& operation = begin({name_of(call.kind)}, roll_->started(call));
    operation.set_type(call);
    auto const bytes = static_cast<std::size_t>(call.bytes());
    if (call.is_send()) {
      operation.post(wire_, std::span(call.send, bytes), call.root);
    } else {
      operation.post(wire_, std::span(call.recv, bytes), call.root);
    }
    return &operation;
  }

  [[nodiscard]] mpi_typed_collective& unused_collective() {
    for (auto const& collective : collectives_) {
      if (collective->operation() == nullptr) return *collective;
    }
    follow_ups_.reserve(collectives_.size() + 1);
    return *collectives_.emplace_back(
        std::make_unique<mpi_typed_collective>(wire_, rank(), size()));
  }

  //! Continues the typed collectives whose first round is complete. Every wait does this, because a
  //! peer may be waiting for another operation. Oldest first, so all ranks post in the same order.
  void follow_up(host_context const& ctx) {
    while (!follow_ups_.empty() && !failure_ && follow_ups_.front()->operation()->complete()) {
      follow_ups_.front()->follow_up(ctx);
      follow_ups_.erase(follow_ups_.begin());
    }
  }

  //! Calls f(r, block r) for every peer, the next rank first: not all turn to the same one at once.
  template <class Byte, class F>
  void for_each_peer(std::span<Byte> blocks, std::span<std::int64_t const> counts,
                     F const& f) const {
    auto begin = block_begin(counts, rank() + 1);
    for (int r = rank() + 1;; ++r) {
      if (r == size()) r = 0, begin = 0;
      if (r == rank()) return;
      auto const count = counts[static_cast<std::size_t>(r)];
      f(r, blocks.subspan(static_cast<std::size_t>(begin), static_cast<std::size_t>(count)));
      begin += count;
    }
  }

  //! False: the operation failed.
  bool finish(mpi_operation& operation, host_context const& ctx) {
    if (operation.is_message() && operation.typed->root == rank() &&
        roll_->started(operation.typed->other_side(rank())) <= operation.number) {
      fail({rank(), "rank " + std::to_string(rank()) + " waits without having started " +
                        describe_awaited(operation, rank())});
    }
    auto until = clock::now() + deadline_;
    bool was_stopped = false;
    auto const is_late = [&] {
      auto const now = clock::now();
      // A process that was stopped beyond its timeout first reads what has arrived meanwhile.
      if (now > until + shortest_grace && !std::exchange(was_stopped, true))
        until = now + shortest_grace;
      return now >= until;
    };
    long_wait watch({operation.name.operation, rank(), size()});
    for (mpi_backoff pause; !advance(operation, is_late(), ctx); pause()) {
      if (has_failed()) return false;
      watch.check([&] {
        std::lock_guard const lock(mutex_);
        return operation.missing();
      });
    }
    watch.end();
    return true;
  }
  //! It takes the mutex, because another thread may be aborting a hierarchy.
  [[nodiscard]] bool has_failed() {
    std::lock_guard const lock(mutex_);
    return failure_.has_value();
  }

  //! Whether the operation is complete. Ends the communicator if it is late or never will be.
  bool advance(mpi_operation& awaited, bool late, host_context const& ctx) {
    mpi_cleanup::poll();
    std::lock_guard const lock(mutex_);
    follow_up(ctx);
    if (!awaited.has_follow_up && awaited.complete()) {
      unused_.push_back(&awaited);
      return true;
    }
    if (failure_) return false;
    auto& operation = awaited.has_follow_up ? *follow_ups_.front()->operation() : awaited;
    if (operation.code != MPI_SUCCESS) {
      fail(mpi_text(operation.code) + " in " + detail::describe(operation), operation.code);
    } else if (late || (roll_->listen() && (roll_->broken() || roll_->deserter(operation) >= 0))) {
      give_up(operation, /*is_first=*/late && !roll_->broken());
    }
    return false;
  }

  //! Ends the communicator by what this rank knows.
  void fail(mpi_failure failure) noexcept {
    std::lock_guard const lock(mutex_);
    if (failure_) return;
    roll_->tell(mpi_ending::failed, failure.peer, failure.message);
    end(std::move(failure));
  }

  //! Ends the communicator if a peer has sent something else than an operation expects.
  void compare() {
    for (auto const& operation : operations_) {
      for (int const r : operation->missing()) {
        auto const text = operation->disagreement(wire_, rank(), r);
        if (!text.empty()) return fail({r, text});
      }
    }
  }

  //! Tells the peers that this rank waits no longer, hears what they have to say, and draws the
  //! conclusion. `is_first` says that its timeout has expired before it heard of any failure.
  void give_up(mpi_operation& operation, bool is_first) {
    compare();
    auto missing = operation.missing();
    if (failure_ || missing.empty()) return;  // it may have become complete just now
    roll_->tell(mpi_ending::gave_up, missing[0], detail::describe(operation),
                is_first ? missing : std::vector<int>());
    auto const grace = std::clamp<std::chrono::milliseconds>(deadline_, shortest_grace,
                                                             std::chrono::milliseconds(1500));
    auto const until = clock::now() + grace;
    while (roll_->listen(), !roll_->complete() && roll_->first(mpi_ending::failed) < 0 &&
                                roll_->deserter(operation) < 0 && clock::now() < until) {
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
    }
    end(roll_->blame(operation, std::move(missing), within_deadline()));
  }

  //! From now on nothing is started, and what can be taken back is.
  void end(mpi_failure failure) noexcept {
    failure_ = std::move(failure);
    ++mpi_failures;
    progress_.reset();
    std::vector<mpi_piece> unfinished;
    for (auto const& operation : operations_) {
      if (!operation->complete()) operation->withdraw(unfinished);
    }
    hand_over(unfinished);
  }
  void hand_over(std::span<mpi_piece const> unfinished) {
    remains_ = mpi_cleanup::instance().add({wire_.comm, owner_, rank(), size(), roll_, unfinished});
  }

  //! The destructor's part of an orderly end: all ranks leave, or the deadline is over.
  [[nodiscard]] bool leave() noexcept {
    roll_->tell(mpi_ending::left, -1, {});
    auto const until = clock::now() + deadline_;
    bool over = false;
    for (mpi_backoff pause; !over && !roll_->broken() && clock::now() < until; pause()) {
      roll_->listen();
      over = roll_->complete() && roll_->sent();
    }
    // An idle communicator learns late of a failure that another one has reported meanwhile.
    if (roll_->broken() && failures_seen_ == mpi_failures) ++mpi_failures;
    return over && !roll_->broken();
  }

  [[noreturn]] void throw_failure(std::string_view operation) const {
    auto const& [peer, message, code] = *failure_;
    if (code != MPI_SUCCESS) throw mpi_error({operation, rank(), size()}, code, message);
    throw peer_error(std::string(operation), message, peer, rank(), size());
  }

  caller who_;
  bool owner_;
  std::chrono::milliseconds deadline_;
  int thread_level_ = MPI_THREAD_SINGLE;
  int exceptions_ = std::uncaught_exceptions();
  mpi_wire wire_;
  MPI_Errhandler callers_ = MPI_ERRHANDLER_NULL;

  std::vector<std::unique_ptr<mpi_operation>> operations_;
  std::vector<mpi_operation*> unused_;
  std::vector<std::unique_ptr<mpi_typed_collective>> collectives_;
  std::vector<mpi_typed_collective*> follow_ups_;  // oldest first
  std::recursive_mutex mutex_;  // keeps the progress thread off follow_ups_ and failure_
  comm_lock loan_;
  std::shared_ptr<mpi_roll_call> roll_;
  mpi_remains* remains_ = nullptr;             // mpi_cleanup owns them
  std::atomic<int> handles_ = 0;               // counts those that still refer to this engine
  std::int64_t failures_seen_ = mpi_failures;  // when the last collective started
  std::optional<mpi_failure> failure_;
  std::optional<mpi_progress_thread> progress_;
};

}  // namespace detail
}  // namespace scape
