// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Hashes the weights for the drift check and for checkpoints. It leaves out frozen tensors, which
//! may be absent, or hold a rank's own statistics.

#include <algorithm>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/arithmetic/weight_hash.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

template <class Context>
class weight_hasher {
 public:
  static void add_storage(workspace_size& size, layout const& model) {
    size.add<hashed_tensor>(count_of(model)).add<unsigned long long>(1);
  }
  SCAPE_COLD weight_hasher(caller op, layout const& model, arena& memory)
      : tensors_(memory.take<hashed_tensor>(count_of(model))),
        result_(memory.take<unsigned long long>(1)) {
    std::vector<hashed_tensor> all;
    for (auto const& span : model.spans()) {
      if (!is_hashed(span)) continue;
      all.push_back({span.offset, span.offset + span.length, tiles_});
      tiles_ += (span.length - 1) / hashed_tensor::tile_length + 1;
    }
    runtime<Context>::copy(op, tensors_.data(), all.data(), tensors_.size_bytes());
  }

  //! Adds the hash of `weights` to that of state's drift check, if step number `call` is due.
  //! `weights` is the context's view of the whole model.
  template <class Weights>
  void add_if_due(caller op, Context const& ctx, Weights const& weights, step_state* state,
                  std::int64_t call) const {
    if (call % weight_hash_interval == 0 || runtime<Context>::is_capturing(op, ctx))
      add(op, ctx, read_only(weights), &state->drift.weights_hash, state);
  }
  //! Starts to hash `weights`. Call result() once the context's work is done.
  template <class Weights>
  void start(caller op, Context const& ctx, Weights const& weights) const {
    runtime<Context>::enqueue_clear(op, ctx, std::as_writable_bytes(result_));
    add(op, ctx, read_only(weights), result_.data(), nullptr);
  }
  [[nodiscard]] std::uint64_t result(caller op) const {
    std::uint64_t hash = 0;
    runtime<Context>::copy(op, &hash, result_.data(), sizeof(hash));
    return hash;
  }

 private:
  static bool is_hashed(parameter_span const& span) noexcept {
    return span.policy != span_policy::frozen && span.length > 0;
  }
  static std::int64_t count_of(layout const& model) noexcept {
    return std::ranges::count_if(model.spans(), is_hashed);
  }
  template <class Weights>
  SCAPE_NOINLINE void add(caller op, Context const& ctx, Weights const& weights,
                          unsigned long long* total, step_state const* if_due) const {
    runtime<Context>::for_each_index(
        op, ctx, tiles_ * hashed_tensor::lanes,
        add_weight_hash<Weights>{weights, tensors_.data(), std::ssize(tensors_), total, if_due});
  }

  std::span<hashed_tensor> tensors_;
  std::span<unsigned long long> result_;
  std::int64_t tiles_ = 0;
};

}  // namespace scape::detail
