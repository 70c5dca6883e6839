// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks as GPUs, over NCCL. Needs the CUDA runtime and NCCL, not nvcc.
//!
//!     scape::nccl_communicator comm(id, rank, size);  // on the current device, in every rank
//!     comm.all_gather(ctx, mine, all, counts).wait(ctx);
//!     comm.synchronize(ctx);                          // or an error, never a hang
//!
//! Operations enqueue on ctx.stream and return, unless the caller is 16 of them ahead of the
//! device; they do not allocate, and may be captured. A handle's `wait` orders another stream
//! behind the operation. Destroy graphs that hold operations before the communicator.
//!
//! One thread that drives several communicators makes their calls in an nccl_group, or between
//! ncclGroupStart and ncclGroupEnd. The operations of a group run in any order, and nothing is
//! enqueued before its end: call the handles' `wait`, also for the same stream, after that and
//! before more work on these streams.
//!
//! Failures show in `check`, `synchronize` and the next operation: peer_error if a peer is gone or
//! late, nccl_error if NCCL failed. They end the communicator: collectives that run give up, and
//! every later call throws the same error. Work on the stream behind them runs with whatever is in
//! the buffers. If this rank's device is lost, the error is a cuda_error, whatever the peers did,
//! and it ends the communicator too.
//!
//! These operations are NCCL's: once a peer has aborted, one may succeed with bytes that nobody
//! sent. scape's primitives and optimizers checksum their messages, and never use such bytes.

#include <nccl.h>

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include <scape/comm/typed_operations.hpp>
#include <scape/context/cuda.hpp>
#include <scape/detail/comm/collective_arguments.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/handle.hpp>
#include <scape/detail/comm/nccl/channels.hpp>
#include <scape/detail/comm/nccl/engine.hpp>
#include <scape/detail/comm/nccl/kernel_watch.hpp>
#include <scape/detail/comm/nccl/launch_order.hpp>
#include <scape/detail/comm/nccl/machines.hpp>
#include <scape/detail/comm/nccl/options.hpp>
#include <scape/detail/comm/nccl/preconnect.hpp>
#include <scape/detail/comm/nccl/reductions.hpp>
#include <scape/detail/comm/nccl/registered_buffer.hpp>
#include <scape/detail/comm/nccl/support.hpp>
#include <scape/detail/comm/routes.hpp>
#include <scape/error.hpp>

namespace scape {

//! The name of a new communicator; one rank makes it and hands it to the others.
inline ncclUniqueId nccl_unique_id() {
  ncclUniqueId id;
  detail::check_nccl(ncclGetUniqueId(&id), "nccl_unique_id");
  return id;
}

//! ncclGroupStart ... ncclGroupEnd. The destructor ends a group that an exception left open.
//! Prefer it to NCCL's own calls: it keeps `check` and `abort` safe while the group is open.
class nccl_group {
 public:
  nccl_group() {
    detail::check_nccl(ncclGroupStart(), "nccl_group");
    detail::open_nccl_groups::enter();
  }
  nccl_group(nccl_group const&) = delete;
  nccl_group& operator=(nccl_group const&) = delete;
  ~nccl_group() {
    if (open_) finish();
  }
  void end() { detail::check_nccl(finish(), "nccl_group"); }

 private:
  ncclResult_t finish() noexcept {
    auto const code = ncclGroupEnd();
    if (std::exchange(open_, false)) detail::open_nccl_groups::leave();
    return code;
  }

  bool open_ = true;
};

//! Work behind `wait` runs after the operation, and after what else is on the operation's stream by
//! now: operations to be waited for apart want streams of their own.
using nccl_handle = detail::basic_handle<detail::nccl_engine, cudaStream_t, cuda_context>;

//! A rank with an NCCL communicator of its own. For one thread at a time, except `abort` and
//! `check`. The destructor waits for what is enqueued, as `close` does, or aborts if the
//! communicator failed or an exception destroys it.
class nccl_communicator : public typed_operations<nccl_communicator, cuda_context, nccl_handle,
                                                  detail::nccl_reductions> {
 public:
  using context_type = cuda_context;
  using handle_type = nccl_handle;

  //! On the current device. Returns when all `size` ranks have come, each with a device of its own,
  //! and are connected. Throws peer_error if one does not come within the start-up timeout,
  //! argument_error for invalid options, and nccl_error if NCCL is older than 2.27 or has no memory
  //! for the connections. Beyond 8 ranks, it runs all-reduces to choose the channels: see
  //! docs/cpp/cuda.md.
  nccl_communicator(ncclUniqueId const& id, int rank, int size, nccl_options const& options = {})
      : nccl_communicator(std::make_unique<detail::nccl_engine>(id, rank, size, options), options) {
    engine_->await_peers();
    if (auto copy = engine_->with_more_channels(options)) {
      engine_->close();
      engine_ = std::move(copy);
    }
    if (options.preconnect.value_or(true)) preconnect("nccl_communicator", {this, 1});
  }

  //! All ranks of a communicator that lives in this process: rank r on devices[r], each its own.
  //! One thread may close or destroy them in any order.
  static std::vector<nccl_communicator> all(std::span<int const> devices,
                                            nccl_options const& options = {}) {
    auto const id = nccl_unique_id();
    auto const size = static_cast<int>(devices.size());
    auto const siblings = std::make_shared<detail::nccl_siblings>(size, options);
    std::vector<nccl_communicator> ranks;
    for (int r = 0; r < size; ++r) {
      detail::device_scope const device({"nccl_communicator", r, size},
                                        devices[static_cast<std::size_t>(r)]);
      ranks.push_back(nccl_communicator(
          std::make_unique<detail::nccl_engine>(id, r, size, options, siblings), options));
    }
    for (auto& rank : ranks) rank.engine_->await_peers();
    if (options.preconnect.value_or(true)) preconnect("nccl_communicator", ranks);
    return ranks;
  }

  //! A new, owned communicator of the ranks of `parent` that pass the same `color` (at least 0),
  //! ordered by `key` and then by their rank in `parent`. Every rank of `parent` calls it on its
  //! own thread, with its device current, outside any group, and with no operation of `parent` in
  //! flight. `parent` may be blocking or non-blocking and stays the caller's. Before NCCL 2.27 the
  //! result is blocking, so no timeout covers its connections.
  //!
  //! Without options.config, the result inherits the settings of a non-blocking parent from NCCL
  //! 2.27 on, and otherwise has NCCL's defaults. If `parent` was created with `splitShare`, NCCL
  //! aborts it together with the result. Beyond 8 ranks, the call runs all-reduces on `parent` to
  //! choose the channels: see docs/cpp/cuda.md.
  //!
  //! Throws argument_error or nccl_error, or peer_error if a rank does not come within the start-up
  //! timeout. NCCL cannot cancel a split, so `parent` is unusable after a timeout.
  static nccl_communicator split(ncclComm_t parent, int color, int key,
                                 nccl_options const& options = {}) {
    nccl_communicator child(std::make_unique<detail::nccl_engine>(parent, color, key, options),
                            options);
    if (options.preconnect.value_or(true)) preconnect("nccl_communicator::split", {&child, 1});
    return child;
  }

  [[nodiscard]] int rank() const noexcept { return rank_; }
  [[nodiscard]] int size() const noexcept { return size_; }
  [[nodiscard]] int device() const { return engine().device(); }
  //! Null once an owned communicator is closed or has failed.
  [[nodiscard]] ncclComm_t native_handle() const { return engine().native_handle(); }
  //! An int for the caller's kernels: 0, and 1 once the communicator is known to have failed. It is
  //! in mapped host memory, so read it once per block. The first call allocates it.
  [[nodiscard]] int const* failure_flag() const { return engine().failure_flag(); }

  using typed_operations::all_gather;
  //! See concepts.hpp. It is grouped sends and receives, or for long equal blocks one
  //! ncclAllGather: see nccl_options::ring_all_gather.
  nccl_handle all_gather(cuda_context const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, std::span<std::int64_t const> counts) {
    auto const who = engine().name("all_gather");
    detail::expect_all_gather(who, send, recv, counts);
    return start(who, pattern(detail::call_kind::all_gather, counts), ctx, [&](ncclComm_t comm) {
      return enqueue_all_gather(comm, ctx.stream, send.data(), recv, counts, 1);
    });
  }

  //! See concepts.hpp. NCCL does not compare what a rank sends with what its peer expects: counts
  //! that do not fit may end at the deadline only, or not be noticed.
  nccl_handle exchange(cuda_context const& ctx, std::span<std::byte const> send,
                       std::span<std::int64_t const> send_counts, std::span<std::byte> recv,
                       std::span<std::int64_t const> recv_counts) {
    auto const who = engine().name("exchange");
    detail::expect_exchange(who, send, send_counts, recv, recv_counts);
    // ncclAlltoAll is the same messages, for blocks that are equal on all ranks.
    return start(who, detail::call_kind::send, ctx, [&](ncclComm_t comm) {
      ncclGroupStart();
      for_each_block(send, send_counts, [&](int to, std::span<std::byte const> block) {
        ncclSend(block.data(), block.size(), ncclInt8, to, comm, ctx.stream);
      });
      for_each_block(recv, recv_counts, [&](int from, std::span<std::byte> block) {
        ncclRecv(block.data(), block.size(), ncclInt8, from, comm, ctx.stream);
      });
      return ncclGroupEnd();
    });
  }

  //! Throws if the communicator has failed. Does not wait. While another thread is inside an
  //! NCCL call or an nccl_group of this communicator, it reports only failures already seen.
  void check() { engine().check(); }

  //! Waits until all work on ctx.stream is done. Throws if it fails, if a peer does, or if it makes
  //! no progress within the timeout. Also throws what the device found wrong with a mask: see
  //! scape::synchronize.
  void synchronize(cuda_context const& ctx) {
    detail::wait_and_report([&] { engine().synchronize(ctx.stream); }, device());
  }

  //! Ends the communicator from any thread: who waits in it, or calls it later, gets an error with
  //! this message. Not from a host function on a stream, which must not wait for CUDA.
  void abort(std::string const& why) { engine().abort(why); }

  //! Waits, with the deadline, until everything is done and gives up the communicator. All ranks
  //! call it, outside of any group; later operations throw, and a second close() does nothing.
  //! Synchronize graph replays first.
  void close() { engine().close(); }

 protected:
  explicit nccl_communicator(std::unique_ptr<detail::nccl_engine> engine,
                             nccl_options const& options = {}) noexcept
      : engine_(std::move(engine)),
        rank_(engine_->rank()),
        size_(engine_->size()),
        rings_(options.ring_all_gather) {}

  //! Opens the connections of this thread's ranks of one communicator, and waits.
  static void preconnect(char const* operation, std::span<nccl_communicator> ranks) {
    if (ranks.empty() || ranks.front().size() == 1) return;
    detail::expect(!detail::open_nccl_groups::any(), ranks.front().engine_->name(operation),
                   "preconnect cannot wait while an nccl_group is open; end it first");
    auto const for_each_rank = [&](auto const& call) {
      for (std::size_t r = 0; r < ranks.size(); ++r) {
        auto& engine = *ranks[r].engine_;
        detail::device_scope const device(engine.name(operation), engine.device());
        call(r, engine);
      }
    };
    auto const connect = [&](bool with_ring) {
      std::deque<detail::nccl_preconnect> messages;
      for_each_rank([&](auto, auto& rank) { messages.emplace_back(rank.name(operation), rank); });
      nccl_group group;
      for_each_rank([&](auto r, auto&) { messages[r].start(with_ring); });
      group.end();
      for_each_rank([&](auto r, auto&) { ranks[r].set_machines(messages[r].finish()); });
    };
    // NCCL's all-gather takes buffers on every channel, so many ranks connect it only to use it.
    bool const few = ranks.front().size() <= detail::nccl_batch_peers;
    connect(few);
    if (!few && ranks.front().rings_.value_or(false)) connect(true);
  }

 private:
  friend typed_operations;
  template <class>
  friend struct detail::registration;
  template <class>
  friend struct detail::scattered_exchange;
  template <class>
  friend struct detail::hints;

  [[nodiscard]] detail::nccl_engine& engine() const {
    detail::expect(engine_ != nullptr, "nccl_communicator", "it has been moved from");
    return *engine_;
  }

  template <class Call>
  nccl_handle start(detail::caller who, detail::call_kind kind, cuda_context const& ctx,
                    Call const& call) const {
    engine_->start(who, kind, ctx, call);
    return {*engine_, ctx.stream};
  }

  nccl_handle start_transfer(cuda_context const& ctx, detail::typed_call const& call) const {
    auto const bytes = static_cast<std::size_t>(call.bytes());
    return start(engine().name(name_of(call.kind)), pattern(call.kind, call.counts), ctx,
                 [&](ncclComm_t comm) {
                   if (bytes == 0) return ncclSuccess;
                   switch (call.kind) {
                     case detail::call_kind::send:
                       return ncclSend(call.send, bytes, ncclInt8, call.root, comm, ctx.stream);
                     case detail::call_kind::recv:
                       return ncclRecv(call.recv, bytes, ncclInt8, call.root, comm, ctx.stream);
                     case detail::call_kind::broadcast:
                       return ncclBroadcast(call.send, call.recv, bytes, ncclInt8, call.root, comm,
                                            ctx.stream);
                     default:
                       return enqueue_all_gather(comm, ctx.stream, call.send, {call.recv, bytes},
                                                 call.counts, call.element_size);
                   }
                 });
  }

  template <class T, class Op>
  nccl_handle start_reduction(cuda_context const& ctx, detail::typed_call const& call) const {
    constexpr auto type = detail::nccl_type<T>();
    constexpr auto op = std::same_as<Op, maximum> ? ncclMax : ncclSum;
    std::span const all(reinterpret_cast<T const*>(call.send),
                        static_cast<std::size_t>(call.total));
    return start(
        engine().name(name_of(call.kind)), pattern(call.kind, call.counts), ctx,
        [&](ncclComm_t comm) {
          if (all.empty()) return ncclSuccess;
          if (call.kind == detail::call_kind::all_reduce) {
            return ncclAllReduce(all.data(), call.recv, all.size(), type, op, comm, ctx.stream);
          }
          if (all_equal(call.counts)) {
            return ncclReduceScatter(all.data(), call.recv, all.size() / call.counts.size(), type,
                                     op, comm, ctx.stream);
          }
          ncclGroupStart();
          for_each_block(all, call.counts, [&](int root, std::span<T const> block) {
            ncclReduce(block.data(), call.recv, block.size(), type, op, root, comm, ctx.stream);
          });
          return ncclGroupEnd();
        });
  }

  //! `counts` are in units of `unit` bytes.
  ncclResult_t enqueue_all_gather(ncclComm_t comm, cudaStream_t stream, std::byte const* own,
                                  std::span<std::byte> all, std::span<std::int64_t const> counts,
                                  std::int64_t unit) const {
    if (uses_ring(counts, unit)) {
      return ncclAllGather(own, all.data(), all.size() / counts.size(), ncclInt8, comm, stream);
    }
    auto const transfer_block = [&](int from, std::span<std::byte> block) {
      bool const in_place = from == rank_ && block.data() == own;
      if (!in_place) ncclRecv(block.data(), block.size(), ncclInt8, from, comm, stream);
      if (from != rank_) return;
      for (int to = 0; to < size_; ++to) {
        if (to != rank_ || !in_place) ncclSend(own, block.size(), ncclInt8, to, comm, stream);
      }
    };
    ncclGroupStart();
    for_each_block(all, counts, transfer_block, unit);
    return ncclGroupEnd();
  }

  void set_machines(std::span<std::uint64_t const> machines) {
    if (!rings_) rings_ = detail::share_a_machine(machines);
    spans_machines_ = detail::spans_machines(machines);
  }
  [[nodiscard]] bool uses_ring(std::span<std::int64_t const> counts, std::int64_t unit) const {
    if (size_ == 1) return true;  // NCCL makes it a copy
    return rings_.value_or(false) && all_equal(counts) &&
           counts.front() * unit * size_ > detail::direct_gather_bytes;
  }
  //! The kind of operation whose first use gets the start-up timeout.
  static detail::call_kind pattern(detail::call_kind kind, std::span<std::int64_t const> counts) {
    bool const pairwise = kind == detail::call_kind::all_gather && !all_equal(counts);
    return pairwise ? detail::call_kind::send : kind;
  }

  static bool all_equal(std::span<std::int64_t const> counts) {
    return std::ranges::adjacent_find(counts, std::not_equal_to<>()) == counts.end();
  }

  //! Calls call(rank, its block of `whole`) for blocks that are not empty. In a group, whose end
  //! returns what a call in it did wrong.
  template <class Byte, class Call>
  static void for_each_block(std::span<Byte> whole, std::span<std::int64_t const> counts,
                             Call const& call, std::int64_t unit = 1) {
    for (int r = 0; auto const count : counts) {
      auto const bytes = static_cast<std::size_t>(count * unit);
      if (bytes > 0) call(r, whole.first(bytes));
      whole = whole.subspan(bytes);
      ++r;
    }
  }

  std::unique_ptr<detail::nccl_engine> engine_;
  int rank_;
  int size_;
  std::optional<bool> rings_;
  bool has_delay_ = false, spans_machines_ = false;
  std::optional<detail::nccl_kernel_watch> watch_;
};

//! A rank that uses a communicator which somebody else, such as a trainer, owns and destroys later.
//! Never destroys or aborts it: after a failure its owner does. Deadlines are kept where it was
//! made with ncclConfig_t::blocking = 0; else NCCL itself may wait for a peer that never comes.
class nccl_communicator_ref : public nccl_communicator {
 public:
  //! The communicator's device is the current one. Does not communicate, unless options.preconnect
  //! is set: then every rank calls it on a thread of its own, outside any group, and it throws as
  //! an operation does. Throws argument_error if options.config is set.
  explicit nccl_communicator_ref(ncclComm_t comm, nccl_options const& options = {})
      : nccl_communicator(std::make_unique<detail::nccl_engine>(comm, options), options) {
    nccl_communicator* const self = this;
    if (options.preconnect.value_or(false)) preconnect("nccl_communicator_ref", {self, 1});
  }
};

namespace detail {

template <std::derived_from<nccl_communicator> C>
struct registration<C> {
  [[nodiscard]] static registered_memory allocate(caller who, nccl_communicator& comm,
                                                  std::size_t bytes) {
    auto const buffer = std::make_shared<nccl_registered_buffer>(who, comm.engine(), bytes);
    return {buffer->bytes(), buffer};
  }
  [[nodiscard]] static bool contains(nccl_communicator const& comm, void const* address) {
    return comm.engine().is_registered(address);
  }
};

template <std::derived_from<nccl_communicator> C>
struct hints<C> {
  static void continue_operation(nccl_communicator& comm) { comm.engine().continue_operation(); }
  static void fail_together(nccl_communicator& a, nccl_communicator& b) {
    a.engine().watch(b.engine());
    b.engine().watch(a.engine());
  }
  [[nodiscard]] static stream_guard guard_of(nccl_communicator& comm) {
    return comm.engine().guard();
  }
  [[nodiscard]] static std::uint64_t machine() { return nccl_machine(); }
  static void set_machines(nccl_communicator& comm, std::span<std::uint64_t const> machines) {
    comm.set_machines(machines);
    advise_on_channels(comm.engine().name("nccl_communicator"), comm.native_handle(), machines);
  }
  static void note_delay(nccl_communicator& comm) {
    if (std::exchange(comm.has_delay_, true)) return;
    auto const who = comm.engine().name("nccl_communicator");
    warn_of_launch_order(who);
    if (comm.engine().has_spare_channels()) warn_of_spare_channels(who);
    if (comm.spans_machines_) comm.watch_.emplace();
  }
  static void begin_tail(nccl_communicator& comm, cuda_context const& work) {
    if (comm.watch_) comm.watch_->begin_tail(comm.engine().name("nccl_communicator"), work.stream);
  }
  static void end_tail(nccl_communicator& comm, cuda_context const& work) noexcept {
    if (comm.watch_) comm.watch_->end_tail(work.stream);
  }
};

template <std::derived_from<nccl_communicator> C>
struct scattered_exchange<C> {
  static nccl_handle start(nccl_communicator& comm, cuda_context const& ctx, send_blocks send,
                           recv_blocks recv) {
    return comm.start(comm.engine().name("exchange"), call_kind::send, ctx, [&](ncclComm_t nccl) {
      ncclGroupStart();
      for (std::size_t i = 0; i < send.size(); ++i) {
        int const peer = static_cast<int>(i) % comm.size();
        auto const out = send[i];
        auto const in = recv[i];
        if (!out.empty()) ncclSend(out.data(), out.size(), ncclInt8, peer, nccl, ctx.stream);
        if (!in.empty()) ncclRecv(in.data(), in.size(), ncclInt8, peer, nccl, ctx.stream);
      }
      return ncclGroupEnd();
    });
  }
};

}  // namespace detail

}  // namespace scape
