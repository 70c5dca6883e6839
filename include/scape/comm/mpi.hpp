// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks as processes, over MPI 3.1 or later.
//!
//!     int main(int argc, char** argv) {
//!       scape::mpi_environment mpi(argc, argv);
//!       scape::mpi_communicator comm;  // all of MPI_COMM_WORLD
//!       auto const losses = scape::gather(ctx, comm, loss);  // one of every rank
//!     }
//!
//! Ranks must start the same operations in the same order, with counts that fit; what disagrees
//! does not meet, and is named at the deadline. A rank that throws, leaves or does not do its part
//! within mpi_options::deadline ends the communicator: every other rank gets a peer_error that
//! names it, now and from every later call. After a failure MPI may go on reading what unfinished
//! operations send, and writing what was half received: a host_buffer is freed only after that, and
//! other buffers are safe if they were made before mpi_environment.

#include <mpi.h>

#include <array>
#include <chrono>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <thread>
#include <utility>

#include <scape/comm/typed_operations.hpp>
#include <scape/concepts.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/detail/comm/mpi/engine.hpp>
#include <scape/detail/comm/mpi/recovery.hpp>
#include <scape/detail/comm/mpi/remains.hpp>
#include <scape/error.hpp>

namespace scape {

//! MPI from here to the end of the scope: make it early in main. Catch exceptions within the scope
//! and print them there: the destructor calls MPI_Finalize, but, a second later, MPI_Abort with
//! code 1, which ends all processes, if an exception destroys it or a communicator has failed,
//! because MPI_Finalize could then wait for ever.
//!
//! A failure no longer counts once this process has recovered: it has run a collective, such as
//! regroup(), on another communicator, and destroyed that one in order. If that communicator lacked
//! some processes, MPI_Finalize may hang. It then runs at the program's exit, and gets the
//! communicator's timeout plus 5 s. Without glibc it runs at once, and a timeout exits with code 1.
//!
//! A rank for which the others' timeout has expired does not call MPI_Abort, since they may have
//! recovered without it. It waits in MPI_Finalize, with no timeout, until they finish or abort.
//!
//! In a job of several processes, it catches an unhandled SIGPIPE, which a killed peer can cause.
class mpi_environment {
 public:
  //! Throws argument_error if MPI is initialised already or does not provide `thread_level`, one of
  //! MPI_THREAD_SINGLE ... MPI_THREAD_MULTIPLE.
  mpi_environment(int& argc, char**& argv, int thread_level = MPI_THREAD_FUNNELED) {
    detail::caller const who("mpi_environment");
    detail::expect(!detail::mpi_initialized(), who, "MPI is initialised already");
    int provided = MPI_THREAD_SINGLE;
    detail::check_mpi(MPI_Init_thread(&argc, &argv, thread_level, &provided), who,
                      "MPI_Init_thread");
    pipe_guard_.start();
    if (provided >= thread_level) return;
    MPI_Finalize();
    who.fail("this MPI provides " + std::string(detail::mpi_thread_name(provided)) + ", but " +
             std::string(detail::mpi_thread_name(thread_level)) +
             " is asked for; ask for less or use an MPI that is built with it");
  }
  mpi_environment(mpi_environment const&) = delete;
  mpi_environment& operator=(mpi_environment const&) = delete;
  ~mpi_environment() {
    if (detail::mpi_finalized()) return;
    if (std::uncaught_exceptions() > exceptions_ || !detail::mpi_recovery::is_complete()) {
      std::fflush(nullptr);
      // The others may have more to tell.
      auto const until = std::chrono::steady_clock::now() + std::chrono::seconds(1);
      detail::mpi_cleanup::flush(std::chrono::seconds(1));
      std::this_thread::sleep_until(until);
      if (!detail::mpi_recovery::may_be_left_out()) MPI_Abort(MPI_COMM_WORLD, 1);
      std::fputs("scape: this rank was late, and waits for the others to end\n", stderr);
      MPI_Finalize();
      return;
    }
    detail::mpi_cleanup::flush(std::chrono::milliseconds(200));
    detail::mpi_recovery::finalize();
  }

 private:
  int exceptions_ = std::uncaught_exceptions();
  detail::mpi_pipe_guard pipe_guard_;
};

//! A started operation of an MPI communicator.
using mpi_handle = detail::basic_handle<detail::mpi_engine, detail::mpi_operation*, host_context>;

//! What owning and other MPI communicators have in common. For one thread at a time.
//!
//! Operations check their arguments first (argument_error, nothing started) and return at once.
//! `counts` may change after the call, buffers must stay until wait returns. Without
//! mpi_options::progress_thread, long messages move on only while somebody waits or asks whether an
//! operation is ready. Typed reductions stage the peers' blocks in memory that grows on first use.
class mpi_operations
    : public typed_operations<mpi_operations, host_context, mpi_handle, detail::host_reductions> {
 public:
  using context_type = host_context;
  using handle_type = mpi_handle;

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }
  [[nodiscard]] MPI_Comm native_handle() const { return engine("native_handle").native_handle(); }

  using typed_operations::all_gather;
  mpi_handle all_gather(host_context const&, std::span<std::byte const> send,
                        std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    detail::expect_all_gather(caller("all_gather"), send, recv, counts);
    auto& own = engine("all_gather");
    return {own, own.all_gather(send, recv, counts)};
  }

  mpi_handle exchange(host_context const&, std::span<std::byte const> send,
                      std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                      std::span<std::int64_t const> recv_counts) {
    detail::expect_exchange(caller("exchange"), send, send_counts, recv, recv_counts);
    auto& own = engine("exchange");
    return {own, own.exchange(send, send_counts, recv, recv_counts)};
  }

  //! Ends the communicator: the peers get a peer_error with this message.
  void abort(std::string const& why) {
    if (engine_ != nullptr) engine_->fail(why);
  }

 protected:
  mpi_operations(std::string_view name, MPI_Comm comm, bool owner, mpi_options const& options)
      : engine_(new detail::mpi_engine(name, comm, owner, options)),
        rank_(engine_->rank()),
        size_(engine_->size()) {}
  mpi_operations(mpi_operations&&) noexcept = default;
  mpi_operations& operator=(mpi_operations&&) noexcept = default;
  ~mpi_operations() = default;

 private:
  friend typed_operations;
  friend detail::comm_lock;

  mpi_handle start_transfer(host_context const&, detail::typed_call const& call,
                            detail::fold_function fold = nullptr) const {
    auto& own = engine(name_of(call.kind));
    return {own, own.start(call, fold)};
  }
  template <class T, class Op>
  mpi_handle start_reduction(host_context const& ctx, detail::typed_call const& call) const {
    return start_transfer(ctx, call, detail::fold_blocks<T, Op>);
  }

  //! Leaks, on purpose, an engine that a handle still refers to.
  struct closer {
    void operator()(detail::mpi_engine* engine) const noexcept {
      if (engine->close()) delete engine;
    }
  };

  [[nodiscard]] detail::caller caller(std::string_view operation) const noexcept {
    return {operation, rank_, size_};
  }
  [[nodiscard]] detail::mpi_engine& engine(std::string_view operation) const {
    detail::expect(engine_ != nullptr, caller(operation), "the communicator has been moved from");
    return *engine_;
  }
  [[nodiscard]] detail::comm_lock& lender(detail::caller op) const {
    return engine(op.operation).lender(op);
  }

  std::unique_ptr<detail::mpi_engine, closer> engine_;
  int rank_;
  int size_;
};

//! A rank with a communicator of its own. All ranks make it together, and destroy their
//! communicators in the same order. The destructor tells the peers that this rank leaves, so that
//! an operation it did not start fails there, and waits, no longer than the deadline, until all
//! have left.
class mpi_communicator : public mpi_operations {
 public:
  //! On a duplicate of `comm`. Throws peer_error if a rank does not come within the deadline.
  explicit mpi_communicator(MPI_Comm comm = MPI_COMM_WORLD, mpi_options const& options = {})
      : mpi_operations("mpi_communicator", comm, true, options) {}
};

//! A rank that uses a communicator which somebody else owns, without a duplicate. While it lives,
//! errors of MPI on `comm` are returned, not fatal; the destructor puts the owner's error handler
//! back and does not wait. Its messages have tags of 16384 and above, which the owner leaves alone,
//! MPI_ANY_TAG included. A rank that destroys it in order tells nobody: the others notice at their
//! deadline.
class mpi_communicator_ref : public mpi_operations {
 public:
  explicit mpi_communicator_ref(MPI_Comm comm, mpi_options const& options = {})
      : mpi_operations("mpi_communicator_ref", comm, false, options) {}
};

namespace detail {

template <std::derived_from<mpi_operations> C>
struct hints<C> : default_hints<C> {
  [[nodiscard]] static std::uint64_t machine() noexcept {
    std::array<char, MPI_MAX_PROCESSOR_NAME> name = {};
    int length = 0;
    MPI_Get_processor_name(name.data(), &length);
    xxh64 hash;
    hash.add(std::as_bytes(std::span(name).first(static_cast<std::size_t>(length))));
    return hash.value();
  }
};

}  // namespace detail

}  // namespace scape
