// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! AdamS or AdamW from scape's five primitives, with a lag of 1, for any communicator. It gives
//! bitwise the weights of sparse_optimizer, which adds sparsity warm-up, clipping, skipping of
//! non-finite steps and checkpoints. The layout has one parameter group and no frozen spans.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/scape.hpp>
#if defined(__CUDACC__)
#include <scape/scape.cuh>
#endif

namespace compose {

//! Stands in for a trainer's allocator. Buffer is scape::host_buffer or scape::device_buffer.
template <class Buffer>
class allocator {
 public:
  template <class T>
  std::span<T> zeros(std::int64_t count) {
    auto const n = static_cast<std::size_t>(count);
    return {reinterpret_cast<T*>(buffers_.emplace_back(n * sizeof(T)).bytes().data()), n};
  }

 private:
  std::vector<Buffer> buffers_;
};

struct below {
  std::int64_t end;
  SCAPE_HOST_DEVICE bool operator()(std::int64_t i) const { return i < end; }
};

template <scape::update_rule Rule, scape::communicator Comm, class Buffer>
class composed_adam {
  using context = typename Comm::context_type;
  using mask_ring = scape::lagged_mask_allgather<Comm>;
  static constexpr int lag = 1;

 public:
  //! Collective. `where` names the stream; `comm` and `layout` must outlive the optimizer.
  composed_adam(context const& where, Comm& comm, scape::layout const& layout, double density,
                scape::wire format)
      : ctx_(where),
        comm_(comm),
        layout_(layout),
        format_(format),
        full_plan_(layout.plan(1)),
        sparse_plan_(layout.plan(density)),
        schedule_(layout, comm.rank()),
        masks_(layout, comm.rank(), lag,
               zeros<scape::mask_word>(mask_ring::storage_words(layout, lag))) {
    auto const shard = layout.shard_size(comm.rank());
    residual_ = zeros<float>(layout.size());
    state_.m = zeros<float>(shard);
    state_.v = zeros<float>(Rule::keeps_second_moment ? shard : 0);
    state_.age = zeros<std::uint16_t>(shard);
    state_.weight_residual = zeros<float>(format == scape::wire::float32 ? 0 : shard);
    sums_ = zeros<float>(shard);
    updated_ = zeros<float>(shard);
    ctx_.scratch = zeros<std::byte>(static_cast<std::int64_t>(std::max(
        {scape::partitioned_topk_mask_bytes<context>(layout), mask_ring::scratch_bytes(layout),
         scape::sparse_reduce_scatter_bytes<context>(layout, full_plan_, format),
         scape::single_buffer_moment_rebuild_bytes<context>(layout),
         scape::sparse_all_gather_bytes<context>(layout, full_plan_, format)})));

    // There is no moment to select by yet, so the first step sends everything.
    scape::packed_bitmask::pack_if(ctx_, layout.words_per_shard() * scape::mask_word_bits,
                                   below{shard}, masks_.local(0));
    masks_.start(ctx_, comm_, 0, full_plan_);
  }

  //! Collective. Takes this rank's own gradient, and updates its copy of all weights.
  void step(std::span<float> weights, std::span<float const> gradient,
            scape::group_arguments const& arguments) {
    auto const& plan = step_ == 0 ? full_plan_ : sparse_plan_;
    auto const k = static_cast<std::size_t>(plan.counts[static_cast<std::size_t>(comm_.rank())]);
    auto const sums = sums_.first(k), updated = updated_.first(k);

    // 1. This step's mask was gathered during the forward and backward pass.
    auto const mask = masks_.wait(ctx_, step_);

    // 2. The owners receive the sums under the mask. Error feedback keeps everything else.
    scape::sparse_reduce_scatter(ctx_, comm_, layout_, plan, mask, gradient, residual_,
                                 schedule_.gradient_coefficient(), sums, format_);

    // 3. Each owner rebuilds its moments from that one buffer and computes new weights.
    schedule_.set(ctx_, arguments);
    scape::single_buffer_moment_rebuild<Rule>(ctx_, schedule_, masks_.local(step_), sums, state_,
                                              own(gradient), own(weights), updated);

    // 4. All ranks apply the quantized changes. The owner keeps the quantization error.
    scape::sparse_all_gather(ctx_, comm_, layout_, plan, mask, updated, weights, format_,
                             scape::gather_mode::delta, state_.weight_residual);

    // 5. Each owner selects its top-k, overdue coordinates first, and starts gathering that mask.
    ++step_;
    scape::partitioned_topk_mask(ctx_, layout_, sparse_plan_, comm_.rank(),
                                 schedule_.template score<Rule>(state_, own(residual_)),
                                 masks_.local(step_));
    masks_.start(ctx_, comm_, step_, sparse_plan_);
  }

  //! Waits for everything in flight; call it before the optimizer is destroyed.
  void synchronize() {
    masks_.wait_all(ctx_);
    scape::synchronize(ctx_, comm_);
  }

 private:
  template <class T>
  std::span<T> zeros(std::int64_t count) {
    return memory_.template zeros<T>(count);
  }
  //! This rank's shard of a vector.
  template <class T>
  [[nodiscard]] std::span<T> own(std::span<T> all) const {
    return all.subspan(static_cast<std::size_t>(layout_.begin(comm_.rank())), state_.m.size());
  }

  allocator<Buffer> memory_;
  context ctx_;
  Comm& comm_;
  scape::layout const& layout_;
  scape::wire format_;
  scape::send_plan full_plan_, sparse_plan_;
  scape::rebuild_schedule<context> schedule_;
  mask_ring masks_;
  scape::moment_state state_;
  std::span<float> residual_, sums_, updated_;
  std::int64_t step_ = 0;
};

}  // namespace compose
