// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A ring buffer of an optimizer's global masks: the current step's, and those selected for later
//! steps. Each rank's block concatenates its shards of all buckets, so one all-gather sends a mask.

#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <communicator C>
class mask_ring {
 public:
  using context_type = typename C::context_type;
  using ring_type = lagged_mask_allgather<C>;

  static void add_storage(workspace_size& size, layout const& l, int lag) {
    size.add<mask_word>(ring_type::compact_storage_words(l, lag));
  }
  //! `comm` and `l` must outlive this object.
  mask_ring(C& comm, layout const& l, int lag, arena& memory)
      : next_counts(l.plan(1)),
        comm_(&comm),
        layout_(&l),
        storage_(memory.take<mask_word>(ring_type::compact_storage_words(l, lag))),
        ring_(l, comm.rank(), lag, storage_) {
    ring_.assume_exact_counts();
  }
  void clear(caller op) const { runtime::clear(op, std::as_writable_bytes(storage_)); }

  //! Starts the all-gather of the mask for step number `call`, which must be the last one selected.
  void start(context_type const& ctx, std::int64_t call) {
    ring_.start(ctx, *comm_, call, next_counts);
  }
  //! Sets the mask of step number `call` without communication. `known` is in host memory, and must
  //! be equal on all ranks.
  SCAPE_COLD std::span<mask_word const> assign(caller op, context_type const& ctx,
                                               std::int64_t call,
                                               std::span<mask_word const> known) {
    auto const mask = ring_.global(call);
    // Wait with a timeout first, because the copy could block without one.
    runtime::synchronize(op, ctx, *comm_);
    runtime::enqueue_copy(op, ctx, mask.data(), known.data(), mask.size_bytes());
    runtime::finish(op, ctx);
    return mask;
  }

  //! Restores this rank's blocks of a checkpoint's pending masks, and calls each(mask) in the order
  //! of their steps. `loaded` holds the global masks in host memory, ordered by slot.
  template <class F>
  void adopt(caller op, std::int64_t first_call, std::span<mask_word const> loaded, F const& each) {
    auto const words = at(layout_->mask_words());
    for (auto call = first_call; call < first_call + ring_.lag(); ++call) {
      auto const mask = loaded.subspan(at(call % ring_type::slots(ring_.lag())) * words, words);
      each(mask);
      // The next top-k reads this block, to exclude coordinates that are already selected.
      auto const own = ring_.local(call);
      runtime::copy(op, own.data(), mask.data() + at(comm_->rank()) * own.size(), own.size_bytes());
    }
  }

  [[nodiscard]] ring_type& ring() noexcept { return ring_; }
  [[nodiscard]] ring_type const& ring() const noexcept { return ring_; }

  //! The number of coordinates per shard in the mask that was selected last, summed over buckets.
  send_plan next_counts;

 private:
  using runtime = detail::runtime<context_type>;

  C* comm_;
  layout const* layout_;
  std::span<mask_word> storage_;
  ring_type ring_;
};

}  // namespace scape::detail
