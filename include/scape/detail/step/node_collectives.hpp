// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The dense collectives within a node of a hierarchy, and their memory, for node_topology. They
//! allocate nothing, and each is complete, or ordered on the context's stream, when it returns.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/concepts.hpp>
#include <scape/detail/arithmetic/residual.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/geometry/node_cut.hpp>
#include <scape/detail/host/runtime.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/step/node_mean.hpp>
#include <scape/hierarchy.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! C is the communicator within the node, and Between the one between the nodes.
template <communicator C, communicator Between = C>
class node_collectives {
 public:
  using context_type = typename C::context_type;

  template <class>
  using mean_type = float;
  static constexpr bool takes_turns = true;
  static constexpr bool checks_arrival = seals_messages<C>;

  //! Returns the bytes of storage that the constructor needs. add_gradient() accumulates gradients
  //! in a buffer of `n` elements, whose element type is that of `sums`.
  [[nodiscard]] static std::size_t storage_bytes(int ranks, residual_pointer sums, std::int64_t n,
                                                 std::size_t staging) noexcept {
    workspace_size size;
    size.add<part_norm>(ranks * norm_stride)
        .add<seal>(seal_count(ranks, 2))
        .add<seal>(seal_count(ranks, runs_at_once))
        .add<float>(tails_length(ranks));
    return size.add_bytes(sums.bytes(n)).add_bytes(staging).bytes();
  }
  //! The scratch memory of reduce_scatter().
  [[nodiscard]] static std::size_t inbox_bytes(node_parts const& parts,
                                               bool at_once = false) noexcept {
    auto const each = at_once ? 4 * parts.row() : chunk_bytes(parts);
    return workspace_size().add<std::byte>((parts.count - 1) * each).bytes();
  }

  //! `scratch` is the number of bytes of scratch memory that every rank is sure to have, in
  //! addition to the buffer for the node's mean gradient.
  node_collectives(caller op, hierarchy<C, Between>& ranks, residual_pointer sums, std::int64_t n,
                   std::size_t staging, std::size_t scratch, arena& storage)
      : ranks_(&ranks),
        comm_(&ranks.within_node()),
        scratch_(scratch),
        norms_(storage.take<part_norm>(size() * norm_stride)),
        seals_(storage.take<seal>(seal_count(size(), 2))),
        run_seals_(storage.take<seal>(seal_count(size(), runs_at_once))),
        tails_(storage.take<float>(tails_length(size()))),
        sums_{take_bytes(storage, sums.bytes(n)).data(), sums.is_float},
        staging_(take_bytes(storage, staging)),
        send_(at(size())),
        recv_(send_),
        row_counts_(send_),
        send_blocks_(send_.size() * runs_at_once),
        recv_blocks_(send_blocks_.size()),
        runs_(send_blocks_.size()) {
    // Nothing writes the sums of frozen spans, so they keep these zeros.
    backend::clear(op, {sums_.data, sums_.bytes(n)});
    // Create the failure flag now and not in a step, since that may allocate pinned memory.
    if constexpr (checks_arrival) static_cast<void>(comm_->failure_flag());
  }

  [[nodiscard]] int rank() const noexcept { return comm_->rank(); }
  [[nodiscard]] int size() const noexcept { return comm_->size(); }

  //! Sets the step_state that is marked as broken if a message fails its checksum, so that corrupt
  //! gradients are dropped. Call it before the first reduce_scatter().
  void guard_gradients(step_state* state) noexcept { guarded_ = state; }
  //! Returns a flag in device memory that is set after a failed collective. The data that
  //! all_gather() received must then not be used.
  [[nodiscard]] bool const* has_failed() const noexcept { return &guarded_->broken; }
  //! Tells the communicator that the next all_gather() is a further chunk of the last operation.
  void continue_gather() { hints<C>::continue_operation(*comm_); }

  //! Moves all_reduce() to the node's second communicator, if the hierarchy has one. It may then
  //! run on another thread or stream than the other collectives.
  void set_norms_apart() {
    if (size() == 1) return;
    apart_ = hierarchy_access::for_norms(*ranks_);
    if constexpr (seals_messages<Between>) {
      if (apart_ != nullptr) static_cast<void>(apart_->failure_flag());
    }
  }
  [[nodiscard]] bool has_norms_apart() const noexcept { return apart_ != nullptr; }
  //! Returns f(the communicator of all_reduce()).
  template <class F>
  auto on_norm_communicator(F const& f) const {
    return apart_ != nullptr ? f(*apart_) : f(*comm_);
  }
  [[nodiscard]] comm_lock* lock(caller op) const {
    return on_norm_communicator([&](auto& comm) { return comm_lock::of(op, comm); });
  }
  //! Call it between a wait for other nodes and a dense collective: see meet_in_node().
  void meet() { meet_in_node(*ranks_); }

  //! Returns the flat buffer in which this rank accumulates gradients until the node averages them.
  //! The trainer can therefore free its own gradients.
  [[nodiscard]] residual_pointer sums() const noexcept { return sums_; }
  [[nodiscard]] residual_pointer sums(std::size_t, node_batch const& batch) const noexcept {
    return sums_ + batch.begin;
  }
  static void release(std::size_t) noexcept {}
  //! Returns temporary memory for a batch's mean gradient, or for contiguous copies of tensors.
  //! That is this object's staging buffer if it has one, and otherwise the context's scratch
  //! memory.
  [[nodiscard]] std::span<std::byte> staging(context_type const& ctx, std::size_t) const noexcept {
    return staging_.empty() ? ctx.scratch : staging_;
  }
  [[nodiscard]] std::span<std::byte> rows(context_type const& ctx,
                                          std::size_t bytes) const noexcept {
    // The result must have the same size on all ranks, so that they choose the same chunks.
    auto const all = staging(ctx, bytes);
    return staging_.empty() ? all.first(std::min(all.size(), scratch_)) : all;
  }

  //! The number of chunks in which reduce_scatter() moves a gradient of T.
  template <class T>
  [[nodiscard]] static std::int64_t chunks(node_parts const& parts) noexcept {
    auto const length = chunk_bytes(parts) / std::int64_t{sizeof(T)};
    return (parts.longest() + length - 1) / length;
  }

  //! Averages `gradient` over the node's ranks, and writes this rank's part to `mean`. The parts
  //! are sent in chunks unless `at_once` is true. Each chunk is exchanged with all peers
  //! concurrently, directly from the gradient's memory.
  template <class T>
  void reduce_scatter(caller who, context_type const& ctx, T const* gradient,
                      node_parts const& parts, float* mean, bool at_once) {
    auto const length = at_once ? parts.row() : chunk_bytes(parts) / std::int64_t{sizeof(T)};
    auto const inbox = arena(ctx.scratch, who).take<T>((size() - 1) * length);
    for (std::int64_t first = 0; first < parts.longest(); first += length) {
      auto const chunk_of = [&](int part) {
        auto const [begin, end] = parts[part];
        return std::span(gradient + std::min(begin + first, end),
                         gradient + std::min(begin + first + length, end));
      };
      auto const own = chunk_of(rank());
      for (int peer = 0; peer < size(); ++peer) {
        if (peer == rank()) continue;
        auto const slot = inbox.subspan(at((peer < rank() ? peer : peer - 1) * length), own.size());
        send_blocks_[at(peer)] = std::as_bytes(chunk_of(peer));
        recv_blocks_[at(peer)] = std::as_writable_bytes(slot);
      }
      on_level(*ranks_, level::within_node, [&] {
        auto work = ctx;
        work.scratch = {};
        exchange_with_seals(
            who, work, *comm_, alarm_of(guarded_), seals_,
            [&](int peer) { return send_blocks_[at(peer)]; },
            [&](int peer) { return recv_blocks_[at(peer)]; },
            [&] { exchange_blocks(work, at(size())); });
      });
      if (!own.empty()) average(who, ctx, own, inbox.data(), length, mean + first);
    }
  }

  //! All-gathers `values` in place within the node. Each rank contributes its range of `parts`.
  template <class T>
  void all_gather(caller who, context_type const& ctx, T* values, node_parts const& parts) {
    auto const whole = std::as_writable_bytes(std::span(values, at(parts.size)));
    auto const tail = whole.last(at(parts.tail()) * sizeof(T));
    auto const seals = seals_.first(seals_.size() / 2);
    gather_blocks(who, ctx, whole.first(whole.size() - tail.size()), seals);
    if (tail.empty()) return;
    auto const tails = tails_.first(at(size() * padded(parts.tail())));
    auto* const last = tails.last(at(padded(parts.tail()))).data();
    bool const owner = rank() + 1 == size();
    if (owner) backend::enqueue_copy(who, ctx, last, tail.data(), tail.size());
    gather_blocks(who, ctx, std::as_writable_bytes(tails), seals);
    if (!owner) backend::enqueue_copy(who, ctx, tail.data(), last, tail.size());
  }

  //! All-gathers `runs` of separate tensors in place: see runs_by_owner(). `tensors` is the host's
  //! view. A failed collective may leave any bytes in the other ranks' runs.
  template <class T>
  void all_gather(caller who, context_type ctx, tensor_view<T> const& tensors,
                  std::span<index_range const> runs) {
    ctx.scratch = {};
    for (std::size_t first = 0; first < runs.size(); first += runs_.size()) {
      auto const count = std::min(runs_.size(), runs.size() - first);
      for (std::size_t i = 0; i < count; ++i) {
        auto const run = runs[first + i];
        auto* const data = run.size() == 0 ? nullptr : tensors.find(run.begin, run.size());
        runs_[i] = std::as_writable_bytes(std::span(data, at(run.size())));
      }
      if (first > 0) continue_gather();
      on_level(*ranks_, level::within_node, [&] {
        gather_with_seals(who, ctx, *comm_, alarm_of(guarded_), run_seals_,
                          std::span(runs_).first(count), [&] { gather_runs(ctx, count); });
      });
    }
  }

  //! Sums share.own() over the node's ranks, and passes the total to share.take() on each rank.
  template <class Share>
  void all_reduce(caller who, context_type const& ctx, Share const& share) {
    backend::run(who, ctx, write_part_norm<Share>{share, norms_.data() + rank() * norm_stride});
    gather_rows(who, ctx, std::as_writable_bytes(norms_), share.state);
    backend::run(who, ctx, add_part_norms<Share>{share, norms_.data(), size(), norm_stride});
  }
  //! All-gathers one short row per rank in place, on the communicator of all_reduce(). Each row
  //! must end with room for a checksum.
  void gather_rows(caller who, context_type const& ctx, std::span<std::byte> rows,
                   step_state* state) {
    std::ranges::fill(row_counts_, std::ssize(rows) / size());
    on_norm_communicator(
        [&](auto& comm) { gather_on(comm, who, ctx, rows, row_counts_, state, {}); });
  }

  //! Compares the start records and gradient types of all ranks of the job, and throws
  //! argument_error on every rank if any two differ. Collective. Returns the id in rank 0's record.
  //! `gradient_type` is 0 with buckets, where the node exchanges sums() instead.
  SCAPE_COLD std::uint64_t expect_alike(caller who, context_type const& ctx,
                                        start_record const& own, int gradient_type) {
    auto const all = gather(ctx, *ranks_, own);
    expect_same_records(who, own, all);
    // NCCL connects on first use, which should not happen beside a step in flight.
    if (has_norms_apart()) {
      on_level(*ranks_, level::within_node,
               [&] { static_cast<void>(gather_values(who, ctx, *apart_, std::vector{0})); });
    }
    auto const sent = gradient_type != 0 ? gradient_type : static_cast<int>(sums_.bytes(1));
    auto const types = gather(ctx, *ranks_, std::int64_t{sent});
    expect(std::ranges::count(types, sent) == std::ssize(types), who,
           gradient_type != 0 ? "the ranks' gradients have different element types"
                              : "the ranks differ in bfloat16_node_sums");
    return all[0].id;
  }

 private:
  using backend = runtime<context_type>;
  static constexpr bool on_stream = !std::same_as<context_type, host_context>;
  static constexpr std::int64_t norm_stride =
      1 + std::max(seal_bytes<C>, seal_bytes<Between>) / std::int64_t{sizeof(part_norm)};

  //! all_gather() of separate tensors sends up to this many contiguous ranges per rank in one
  //! collective. Without a scattered exchange, each range needs a collective of its own.
  static constexpr int runs_at_once = has_scattered_exchange<C> ? 32 : 1;

  static std::int64_t seal_count(std::int64_t ranks, int each) noexcept {
    return checks_arrival ? each * ranks : 0;
  }
  static std::int64_t padded(std::int64_t count) noexcept { return (count + 63) / 64 * 64; }
  //! Returns the length of the buffer for all-gathering the elements that remain after an even
  //! split, node_parts::tail(). It has one slot per rank.
  static std::int64_t tails_length(int ranks) noexcept {
    return node_parts::alignment * ranks * ranks;
  }

  //! Returns the bytes that reduce_scatter() sends to one peer at a time. All peers' chunks
  //! together take at most one byte per parameter, and on the host they fit in a cache. On CUDA a
  //! 16-bit gradient has at most 12 chunks, so that these and the step's 3 all-gathers stay within
  //! the number of operations that nccl_communicator enqueues without blocking.
  static std::int64_t chunk_bytes(node_parts const& parts) noexcept {
    auto const wanted =
        on_stream ? std::max<std::int64_t>((1 << 30) / parts.count, parts.longest() / 6 + 1)
                  : (1 << 23) / parts.count;
    auto const bytes = std::max<std::int64_t>(std::min(parts.longest(), wanted), 1024);
    return padded((bytes + 3) / 4) * 4;  // Round up to a multiple of 64 floats.
  }

  //! Sends this rank's entries among the first `count` of runs_ to all peers, and receives theirs.
  void gather_runs(context_type const& ctx, std::size_t count) {
    for (std::size_t i = 0; i < count; ++i) {
      auto const own = i - i % at(size()) + at(rank());
      if (i == own) continue;
      send_blocks_[i] = runs_[own];
      recv_blocks_[i] = runs_[i];
    }
    exchange_blocks(ctx, count);
  }
  //! Moves the first `count` of send_blocks_ and of recv_blocks_, with all peers at once.
  void exchange_blocks(context_type const& ctx, [[maybe_unused]] std::size_t count) {
    if constexpr (has_scattered_exchange<C>) {
      if (size() == 1) return;
      scattered_exchange<C>::start(*comm_, ctx, std::span(send_blocks_).first(count),
                                   std::span(recv_blocks_).first(count))
          .wait(ctx);
    } else {
      exchange_pairwise(ctx, 1);
    }
  }
  //! The communicator's all-to-all needs contiguous blocks, but these blocks are scattered. So this
  //! function starts one all-to-all per peer at a rank distance of `shift` or more, and only then
  //! waits. The recursion keeps the handles on the stack, which avoids an allocation.
  void exchange_pairwise(context_type const& ctx, int shift) {
    int const rank = comm_->rank(), ranks = size();
    if (shift == ranks) return;
    auto const to = at((rank + shift) % ranks), from = at((rank + ranks - shift) % ranks);
    std::ranges::fill(send_, 0);
    std::ranges::fill(recv_, 0);
    send_[to] = std::ssize(send_blocks_[to]);
    recv_[from] = std::ssize(recv_blocks_[from]);
    auto started = comm_->exchange(ctx, send_blocks_[to], send_, recv_blocks_[from], recv_);
    exchange_pairwise(ctx, shift + 1);
    started.wait(ctx);
  }
  //! All-gathers equal blocks of `all` in place. `apart` holds the checksums if the blocks have no
  //! room for them: see sealed_collective::all_gather().
  void gather_blocks(caller who, context_type const& ctx, std::span<std::byte> all,
                     std::span<seal> apart) {
    std::ranges::fill(recv_, std::ssize(all) / size());
    gather_on(*comm_, who, ctx, all, recv_, guarded_, apart);
  }
  void gather_on(auto& comm, caller who, context_type ctx, std::span<std::byte> all,
                 std::span<std::int64_t const> counts, step_state* state, std::span<seal> apart) {
    if (all.empty() || comm.size() == 1) return;
    ctx.scratch = {};
    on_level(*ranks_, level::within_node, [&] {
      sealed_collective(who, ctx, comm, alarm_of(state))
          .all_gather(all, counts, nullptr, apart)
          .wait(ctx);
    });
  }

  //! Averages a chunk, with 16-byte loads where the gradient is aligned for them.
  template <class T>
  void average(caller who, context_type const& ctx, std::span<T const> own, T const* inbox,
               std::int64_t stride, float* mean) const {
    constexpr int width = 16 / sizeof(T);
    bool const aligned = reinterpret_cast<std::uintptr_t>(own.data()) % 16 == 0;
    auto const packs = aligned ? std::ssize(own) / width : 0, done = packs * width;
    int const rank = comm_->rank(), ranks = size();
    auto const inverse = 1 / static_cast<float>(ranks);
    backend::for_each_index(
        who, ctx, packs,
        mean_of_ranks<T, width>{own.data(), inbox, stride, rank, ranks, inverse, mean});
    backend::for_each_index(who, ctx, std::ssize(own) - done,
                            mean_of_ranks<T, 1>{own.data() + done, ranks > 1 ? inbox + done : inbox,
                                                stride, rank, ranks, inverse, mean + done});
  }

  hierarchy<C, Between>* ranks_;
  C* comm_;
  Between* apart_ = nullptr;
  std::size_t scratch_;
  step_state* guarded_ = nullptr;
  std::span<part_norm> norms_;
  std::span<seal> seals_, run_seals_;
  std::span<float> tails_;
  residual_pointer sums_;
  std::span<std::byte> staging_;
  std::vector<std::int64_t> send_, recv_, row_counts_;
  std::vector<std::span<std::byte const>> send_blocks_;
  std::vector<std::span<std::byte>> recv_blocks_, runs_;
};

}  // namespace scape::detail
