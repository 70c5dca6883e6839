// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! An optimizer's arrays, in the caller's memory.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/arithmetic/step_state.hpp>
#include <scape/detail/arithmetic/update.hpp>
#include <scape/detail/base/backend.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/same_start.hpp>
#include <scape/detail/primitives/transfer_buffers.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/layout.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

[[nodiscard]] inline std::size_t residual_bytes(std::int64_t n, wire format) noexcept {
  return workspace_size().add_bytes(residual_of(format).bytes(n)).bytes();
}

//! Returns the bytes in which CUDA caches a shard's `values` gradient sums between the norm and the
//! update: see sum_and_measure(). The cache is limited to the memory that sparse messages save
//! compared with dense ones.
template <communicator C>
[[nodiscard]] std::size_t kept_sums_bytes(layout const& l, wire format, std::int64_t values) {
  if (!uses_device_memory<typename C::context_type> || l.shards() == 1) return 0;
  auto const n = l.max_shard_size();
  auto const saved = message_shape(format, n, n).bytes() - message_shape(format, n, values).bytes();
  return std::min(at(values) * sizeof(float), at(l.shards() * saved));
}
//! Returns the bytes that step() needs for the mask's index, all messages, and the passes over
//! them. `values` is the largest number of values that the mask selects in one shard.
template <communicator C>
[[nodiscard]] SCAPE_NOINLINE std::size_t message_bytes(layout const& l, wire format,
                                                       std::int64_t values) {
  workspace_size passes, messages;
  passes.add_bytes(mask_index<typename C::context_type>::bytes(l, l.shards()));
  passes.add<double>(window_count(l.max_shard_size()));
  passes.add_bytes(kept_sums_bytes<C>(l, format, values));
  messages.add_bytes(transfer_buffers::most_shared_bytes(l, format, seal_bytes<C>, values));
  return messages.add_bytes(passes.bytes()).bytes();
}
//! The bytes that step() needs for the top-k, or for the coding of a mask.
template <communicator C>
[[nodiscard]] SCAPE_COLD std::size_t selection_bytes(layout const& l) {
  workspace_size selection;
  selection.add<mask_word>(l.words_per_shard());
  selection.add_bytes(partitioned_topk_mask_bytes<typename C::context_type>(l));
  return std::max(selection.bytes(), lagged_mask_allgather<C>::scratch_bytes(l));
}

//! The arrays of an optimizer's state. They are in the context's memory, which on CUDA is the
//! GPU's.
struct state_arrays {
  residual_pointer residual;  //!< The error-feedback residual of the whole vector.
  std::span<float> m, v;      //!< The first and second moments of this rank's shard.
  std::span<float> rest;      //!< The shard's exact weights minus the model's weights.
  std::span<std::uint16_t> age;
  //! A bit mask of the elements that are not frozen. It is empty if nothing is frozen, or if the
  //! optimizer has buckets.
  std::span<mask_word> trained;
  //! These masks divide the trained elements into updates and gradients, for this rank's own norm.
  //! If there are no updates, or the optimizer has buckets, `measured` is `trained`.
  std::span<mask_word> updated, measured;
  std::span<double> exchanged;  //!< The buffer for all-gathers of norms, flags and start records.
  step_state* state;

  static void add_storage(workspace_size& size, layout const& l, step_config const& config) {
    auto const shard = l.max_shard_size();
    size.add_bytes(config.options.offload_residual ? 0 : config.residual_type().bytes(l.size()))
        .add<float>(shard)
        .add<float>(config.keeps_second_moment ? shard : 0)
        .add<float>(config.keeps_weights() ? shard : 0)
        .add<std::uint16_t>(shard)
        .add<mask_word>(trained_words(l, config))
        .add<mask_word>(input_words(l, config))
        .add<mask_word>(input_words(l, config))
        .add<double>(doubles_per_rank * l.shards())
        .add<step_state>(1);
  }
  state_arrays(layout const& l, step_config const& config, int rank, arena& memory,
               arena& offloaded)
      : residual(take_residual(l, config, config.options.offload_residual ? offloaded : memory)),
        m(memory.take<float>(l.shard_size(rank))),
        v(memory.take<float>(config.keeps_second_moment ? l.shard_size(rank) : 0)),
        rest(memory.take<float>(config.keeps_weights() ? l.shard_size(rank) : 0)),
        age(memory.take<std::uint16_t>(l.shard_size(rank))),
        trained(memory.take<mask_word>(trained_words(l, config))),
        updated(memory.take<mask_word>(input_words(l, config))),
        measured(updated.empty() ? trained : memory.take<mask_word>(input_words(l, config))),
        exchanged(memory.take<double>(doubles_per_rank * l.shards())),
        state(memory.take<step_state>(1).data()) {}

  //! Gives all arrays but `state` their values before the first step.
  template <class Context>
  void clear(caller op, layout const& l, bool are_zero) const {
    if (!are_zero) {
      runtime<Context>::clear(op, {residual.data, residual.bytes(l.size())});
      for (auto const floats : {m, v, rest})
        runtime<Context>::clear(op, std::as_writable_bytes(floats));
      runtime<Context>::clear(op, std::as_writable_bytes(age));
    }
    auto const bits = trained_mask(l);
    runtime<Context>::copy(op, trained.data(), bits.data(), trained.size_bytes());
    if (updated.empty()) return;
    runtime<Context>::copy(op, updated.data(), input_mask(l, span_input::update).data(),
                           updated.size_bytes());
    runtime<Context>::copy(op, measured.data(), input_mask(l, span_input::gradient).data(),
                           measured.size_bytes());
  }
  //! Returns pointers to this rank's sharded state, starting at element `first` of its shard.
  [[nodiscard]] owned_state owned(std::int64_t first = 0) const noexcept {
    auto const from = [=](auto values) { return values.empty() ? nullptr : values.data() + first; };
    return {from(m), from(v), from(age), from(rest)};
  }
  //! Returns the residual if it is stored as floats, as it always is without buckets, or else null.
  [[nodiscard]] float* float_residual() const noexcept {
    return residual.is_float ? reinterpret_cast<float*>(residual.data) : nullptr;
  }

 private:
  static std::int64_t trained_words(layout const& l, step_config const& config) noexcept {
    return config.options.buckets > 0 ? 0 : l.trained_words();
  }
  static std::int64_t input_words(layout const& l, step_config const& config) noexcept {
    return config.options.buckets == 0 && l.has_updates() ? l.mask_words() : 0;
  }
  static residual_pointer take_residual(layout const& l, step_config const& config, arena& memory) {
    auto result = config.residual_type();
    result.data = take_bytes(memory, result.bytes(l.size())).data();
    return result;
  }

  //! Each rank's room in `exchanged`. The largest item gathered there is the start_record.
  static constexpr std::int64_t doubles_per_rank = sizeof(start_record) / sizeof(double);
};

}  // namespace scape::detail
