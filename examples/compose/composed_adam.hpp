// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! AdamS or AdamW from scape's primitives, with a lag of 1, for any communicator. It gives
//! bitwise the weights of sparse_optimizer, which adds sparsity warm-up, clipping, skipping of
//! non-finite steps and checkpoints. The layout has one parameter group and no frozen spans.
//!
//! step() waits for the network. A trainer that calls its three parts in this order hides the
//! transfers, and gets the weights of options.delay = 1:
//!
//!     forward pass     beside it, the last step's all-to-all
//!     update(weights)
//!     backward pass    beside it, the all-gathers of that step's changes and of the next mask
//!     deliver()
//!     send(gradient, arguments)

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <stdexcept>
#include <vector>

#include <scape/scape.hpp>
#if defined(__CUDACC__)
#include <thrust/device_vector.h>
#include <scape/scape.cuh>
#endif

#include "side_stream.hpp"

namespace compose {

//! The state is in std::vector on the host, and in thrust::device_vector on CUDA.
template <class T, class Context>
struct vector_of {
  using type = std::vector<T>;
};
#if defined(__CUDACC__)
template <class T>
struct vector_of<T, scape::cuda_context> {
  using type = thrust::device_vector<T>;
};
#endif

inline void copy_to(scape::host_context const&, std::span<float const> from, std::span<float> to) {
  std::ranges::copy(from, to.begin());
}
#if defined(__CUDACC__)
inline void copy_to(scape::cuda_context const& ctx, std::span<float const> from,
                    std::span<float> to) {
  auto const code =
      cudaMemcpyAsync(to.data(), from.data(), from.size_bytes(), cudaMemcpyDefault, ctx.stream);
  if (code != cudaSuccess) throw std::runtime_error(cudaGetErrorString(code));
}
#endif

template <scape::update_rule Rule, scape::communicator Comm>
class composed_adam {
  using context = typename Comm::context_type;
  using mask_ring = scape::lagged_mask_allgather<Comm>;
  using damper = scape::direction_damping<Comm>;
  template <class T>
  using vector = typename vector_of<T, context>::type;
  template <class T>
  using span = scape::context_span<context, T>;  // std::span on the host
  static constexpr int lag = 1;

 public:
  //! Collective. `where` names the stream; `comm` and `layout` must outlive the optimizer.
  //! `damping` is as in sparse_optimizer_options.
  composed_adam(context const& where, Comm& comm, scape::layout const& layout, double density,
                scape::wire format, int damping = 0)
      : ctx_(where),
        comm_(comm),
        layout_(layout),
        format_(format),
        first_plan_(layout.plan(damping > 0 ? density : 1)),
        sparse_plan_(layout.plan(density)),
        schedule_(layout, comm.rank(), {.damped = damping > 0}),
        shard_(static_cast<std::size_t>(layout.shard_size(comm.rank()))),
        residual_(static_cast<std::size_t>(layout.size())),
        m_(shard_),
        v_(Rule::keeps_second_moment ? shard_ : 0),
        weight_residual_(format == scape::wire::float32 ? 0 : shard_),
        sums_(shard_),
        updated_(shard_),
        damped_(damping > 0 ? residual_.size() : 0),
        age_(shard_),
        mask_words_(static_cast<std::size_t>(mask_ring::storage_words(layout, lag))),
        scratch_(std::max({scape::partitioned_topk_mask_bytes<context>(layout),
                           mask_ring::scratch_bytes(layout),
                           scape::single_buffer_moment_rebuild_bytes<context>(layout)})),
        messages_(std::max(scape::sparse_reduce_scatter_bytes<context>(layout, first_plan_, format),
                           scape::sparse_all_gather_bytes<context>(layout, first_plan_, format))),
        bases_(damping > 0 ? damper::storage_bytes(layout, damping) : 0),
        masks_(layout, comm.rank(), lag, mask_words_) {
    ctx_.scratch = span<std::byte>(scratch_);
    state_.m = span<float>(m_);
    state_.v = span<float>(v_);
    state_.age = span<std::uint16_t>(age_);
    state_.weight_residual = span<float>(weight_residual_);
    if (damping != 0) damper_.emplace(layout, comm.rank(), damping, span<std::byte>(bases_));

    // All scores are still equal. The first step sends everything, or with damping the first k.
    select();
  }

  //! Collective. Takes this rank's own gradient, and updates its copy of all weights.
  void step(span<float> weights, span<float const> gradient,
            scape::group_arguments const& arguments) {
    send(gradient, arguments);
    update(weights);
    deliver();
  }

  //! Starts the all-to-all. `gradient` stays as it is until update().
  void send(span<float const> gradient, scape::group_arguments const& arguments) {
    if (reducing_ || gathering_) throw std::logic_error("send() before update() and deliver()");
    auto const values = damped(gradient);

    // 1. This step's mask was gathered during the backward pass.
    auto const mask = masks_.wait(ctx_, step_);

    // 2. The owners receive the sums under the mask. Error feedback keeps everything else.
    reducing_ = scape::sparse_reduce_scatter_start(beside(), comm_, layout_, plan(), mask, values,
                                                   residual_, schedule_.gradient_coefficient(),
                                                   packed(sums_), format_);
    schedule_.set(ctx_, arguments);
    arguments_ = arguments;
    gradient_ = own(gradient);
  }

  //! Waits for what was sent, if anything, and starts the all-gathers. Until deliver(), the trainer
  //! may read `weights` but not write them.
  void update(span<float> weights) {
    if (!reducing_) return;
    reducing_->wait(ctx_);
    reducing_.reset();

    // 3. Each owner rebuilds its moments from that one buffer and computes new weights.
    scape::single_buffer_moment_rebuild<Rule>(ctx_, schedule_, masks_.local(step_), packed(sums_),
                                              state_, gradient_, own(weights), packed(updated_));

    // 4. The quantized changes travel to all ranks. The owner keeps the quantization error.
    weights_ = weights;
    if (damper_) {
      damper_->begin_change(ctx_, weights_, {&arguments_, 1});  // adapts the boosts
      fill_copy(weights_);
    }
    gathering_ = scape::sparse_all_gather_start(
        beside(), comm_, layout_, plan(), masks_.global(step_), packed(updated_), weights, format_,
        scape::gather_mode::delta, state_.weight_residual);

    // 5. Each owner selects its top-k, overdue coordinates first, and starts gathering that mask.
    // New bases travel beside it.
    if (damper_ && damper::refreshes(step_)) damper_->refresh(ctx_, comm_);
    ++step_;
    select();
  }

  //! Applies the changes in flight, if any, to the weights that update() was given.
  void deliver() {
    if (!gathering_) return;
    gathering_->wait(ctx_);
    gathering_.reset();
    if (damper_) damper_->damp_change(ctx_, weights_, step_ - 1, {&arguments_, 1}, copy());
  }

  //! After step() or deliver(), waits for the rest; call it before the optimizer is destroyed.
  //! Bases in flight come into use, so further damped steps may differ from sparse_optimizer's.
  void synchronize() {
    if (damper_) damper_->adopt(ctx_);
    masks_.wait_all(ctx_);
    scape::synchronize(ctx_, comm_);
  }

 private:
  //! With damping it holds the gradient, and then the weights before their change. damp_change()
  //! also works without the latter, but then rounds differently from sparse_optimizer.
  [[nodiscard]] std::span<float> copy() { return span<float>(damped_); }
  void fill_copy(std::span<float const> from) {
    if (from.size() != damped_.size())
      throw std::invalid_argument("the length of the gradient or weights is not the layout's");
    copy_to(ctx_, from, copy());
  }
  //! With damping, a damped copy. A trainer that may overwrite its gradient needs no copy.
  [[nodiscard]] std::span<float const> damped(std::span<float const> gradient) {
    if (!damper_) return gradient;
    auto& bases = *damper_;
    fill_copy(gradient);
    if (damper::observes(step_)) bases.observe(ctx_, gradient, schedule_.gradient_coefficient());
    bases.damp(ctx_, copy(), step_);
    bases.adopt(ctx_);  // those that the last step has refreshed, if any
    return copy();
  }
  void select() {
    scape::partitioned_topk_mask(
        ctx_, layout_, plan(), comm_.rank(),
        schedule_.template score<Rule>(state_, own(span<float>(residual_))), masks_.local(step_));
    masks_.start(ctx_, comm_, step_, plan());
  }
  [[nodiscard]] context beside() { return side_.after(ctx_, span<std::byte>(messages_)); }
  [[nodiscard]] scape::send_plan const& plan() const {
    return step_ == 0 ? first_plan_ : sparse_plan_;
  }
  //! One value for each selected element of this rank's shard.
  [[nodiscard]] std::span<float> packed(vector<float>& buffer) const {
    auto const count = plan().counts[static_cast<std::size_t>(comm_.rank())];
    return span<float>(buffer).first(static_cast<std::size_t>(count));
  }
  //! This rank's shard of a vector.
  template <class T>
  [[nodiscard]] std::span<T> own(std::span<T> all) const {
    return all.subspan(static_cast<std::size_t>(layout_.begin(comm_.rank())), shard_);
  }

  context ctx_;
  Comm& comm_;
  scape::layout const& layout_;
  scape::wire format_;
  scape::send_plan first_plan_, sparse_plan_;
  scape::rebuild_schedule<context> schedule_;
  std::size_t shard_;  // parameters that this rank owns
  vector<float> residual_, m_, v_, weight_residual_, sums_, updated_, damped_;
  vector<std::uint16_t> age_;
  vector<scape::mask_word> mask_words_;
  vector<std::byte> scratch_, messages_;  // the latter is the scratch of the collective in flight
  vector<std::byte> bases_;
  mask_ring masks_;
  std::optional<damper> damper_;
  scape::moment_state state_;
  std::int64_t step_ = 0;
  scape::group_arguments arguments_;
  std::span<float const> gradient_;
  std::span<float> weights_;
  side_stream<context> side_;
  std::optional<scape::reduce_scatter_handle<Comm>> reducing_;
  std::optional<scape::all_gather_handle<Comm>> gathering_;
};

}  // namespace compose
