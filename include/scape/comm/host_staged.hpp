// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks as GPUs, over any host communicator. Needs the CUDA runtime, but neither nvcc nor NCCL.
//!
//!     scape::mpi_communicator mpi;                  // need not be CUDA-aware
//!     scape::host_staged_communicator comm(mpi);    // on the current device
//!     auto opt = scape::make_optimizer<scape::adamw>(comm, layout, options, stream);
//!
//! An NCCL kernel holds multiprocessors for as long as the link takes. Here a host thread waits for
//! the network instead, and the GPU only copies the messages to and from pinned memory.

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>

#include <scape/concepts.hpp>
#include <scape/context/cuda.hpp>
#include <scape/context/host.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/detail/comm/staging_engine.hpp>

namespace scape {

//! Lets a host communicator carry device buffers. It is for one thread at a time. Several ranks may
//! share a device, and results are bitwise identical to those over NCCL.
//!
//! An operation checks its arguments (argument_error, nothing started) and returns at once. It
//! reads its buffers after the work that is on ctx.stream by then. It cannot be captured into a
//! CUDA graph. After a failure, every wait and every later operation throws the host communicator's
//! error, or a cuda_error. A failed operation leaves the peers' blocks of `recv` unchanged.
//!
//! You may go on using one of scape's host communicators directly: its operations wait for those
//! that were started here.
template <communicator Host>
requires std::same_as<typename Host::context_type, host_context>
class host_staged_communicator {
  using engine = detail::staging_engine<Host>;

 public:
  using context_type = cuda_context;

  //! A started operation, which must not outlive the communicator. Its destructor waits for it.
  class handle_type {
   public:
    handle_type() noexcept = default;
    //! Blocks the calling thread until the result is in device memory, at most for the host
    //! communicator's timeout. Work on any stream may then use the buffers.
    void wait(cuda_context const&) { started_.wait({}); }
    //! Whether wait() would return at once. Throws what wait() would throw.
    [[nodiscard]] bool ready(cuda_context const&) { return started_.ready(host_context{}); }

   private:
    friend host_staged_communicator;
    handle_type(engine& own, typename engine::ticket number) noexcept : started_(own, number) {}
    detail::basic_handle<engine, typename engine::ticket, host_context> started_;
  };

  //! Starts a thread for the current device, and does not communicate. `host` must outlive this
  //! object. Throws cuda_error, or argument_error if MPI lacks MPI_THREAD_MULTIPLE.
  explicit host_staged_communicator(Host& host)
      : engine_(std::make_unique<engine>(host)), rank_(host.rank()), size_(host.size()) {}

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }
  [[nodiscard]] int device() const { return own().device(); }

  //! See concepts.hpp.
  [[nodiscard]] handle_type all_gather(cuda_context const& ctx, std::span<std::byte const> send,
                                       std::span<std::byte> recv,
                                       std::span<std::int64_t const> counts) {
    auto const who = own().name("all_gather");
    detail::expect_all_gather(who, send, recv, counts);
    return {*engine_, engine_->all_gather(who, ctx, send, recv, counts)};
  }
  //! See concepts.hpp.
  [[nodiscard]] handle_type exchange(cuda_context const& ctx, std::span<std::byte const> send,
                                     std::span<std::int64_t const> send_counts,
                                     std::span<std::byte> recv,
                                     std::span<std::int64_t const> recv_counts) {
    auto const who = own().name("exchange");
    detail::expect_exchange(who, send, send_counts, recv, recv_counts);
    return {*engine_, engine_->exchange(who, ctx, send, send_counts, recv, recv_counts)};
  }

  //! Waits until all work on ctx.stream is done. In a hierarchy with NCCL it throws if either level
  //! has failed, or at the timeout of the node's communicator.
  void synchronize(cuda_context const& ctx) { own().synchronize(ctx.stream); }

  //! The pinned memory in use: the larger of what was reserved and of the largest operation so far.
  //! In a hierarchy with NCCL, an operation adds a quarter, and outgrown memory stays allocated.
  [[nodiscard]] std::size_t pinned_bytes() const { return own().pinned_bytes(); }
  //! Raises pinned_bytes() to `bytes`, after the operations in flight have ended. Operations travel
  //! concurrently while they fit into that memory together, and otherwise in turn. An optimizer
  //! reserves what its steps need. Throws cuda_error if the memory is not available.
  void reserve_pinned(std::size_t bytes) { own().reserve(bytes); }

  //! Ends the host communicator, if that has abort(): the peers get a peer_error with this message.
  void abort(std::string const& why) requires requires(Host& host) { host.abort(why); }
  { own().host().abort(why); }

 private:
  friend detail::comm_lock;
  template <class>
  friend struct detail::hints;

  [[nodiscard]] engine& own() const {
    detail::expect(engine_ != nullptr, "host_staged_communicator", "it has been moved from");
    return *engine_;
  }
  [[nodiscard]] detail::comm_lock& lender(detail::caller) const { return own().lock(); }

  std::unique_ptr<engine> engine_;
  int rank_;
  int size_;
};

template <class Host>
struct detail::hints<host_staged_communicator<Host>>
    : default_hints<host_staged_communicator<Host>> {
  [[nodiscard]] static std::uint64_t machine() { return hints<Host>::machine(); }
  static void watch(host_staged_communicator<Host>& comm, stream_guard guard) {
    comm.own().watch(std::move(guard));
  }
  static void meet(host_staged_communicator<Host>& comm) { comm.own().meet(); }
};

}  // namespace scape
