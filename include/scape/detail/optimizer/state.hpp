// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Everything that a sparse_optimizer keeps. It does not depend on the rule, so the code that works
//! on it alone is compiled once per communicator.

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <utility>

#include <scape/concepts.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/checkpoint/run.hpp>
#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/comm/registration.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/optimizer/arguments.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/graph_slots.hpp>
#include <scape/detail/optimizer/mask_history.hpp>
#include <scape/detail/optimizer/mask_schedule.hpp>
#include <scape/detail/optimizer/memory.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/optimizer/tensor_tables.hpp>
#include <scape/detail/update/norm.hpp>

namespace scape::detail {

//! What reduce_gradient() leaves for update_weights(), in the scratch memory.
struct step_in_flight {
  masked_shards shards = {};  //!< indexed
  received_messages received = {};
  float const* sums = nullptr;    //!< see encoded_values
  std::span<std::byte> gathered;  //!< for the all-gather of the weights' changes
  std::span<std::byte> scratch;   //!< what these leave
};

//! What the step after load() needs to know.
struct loaded_facts {
  std::uint64_t masks_hash = 0;
  bool whole_master_weights = false;  //!< are in state_arrays::rest, until that step
};

template <communicator C>
struct optimizer_state {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  static constexpr bool on_host = std::same_as<context_type, host_context>;

  [[nodiscard]] static std::size_t storage_bytes(scape::layout const& l,
                                                 step_config const& config) {
    workspace_size size;
    state_arrays::add_storage(size, l, config);
    mask_schedule<C>::add_storage(size, l, config);
    stored_arguments<context_type>::add_storage(size, l);
    mask_history<context_type>::add_storage(size, l, config);
    tensor_tables<context_type>::add_storage(size, l);
    return size.bytes();
  }
  [[nodiscard]] static std::size_t scratch_bytes(scape::layout const& l,
                                                 step_config const& config) {
    workspace_size passes, messages, norm;
    passes.add_bytes(mask_index<context_type>::bytes(l, l.shards()));
    passes.add<double>(window_count(l.max_shard_size()));
    messages.add_bytes(transfer_buffers::most_shared_bytes(l, config.options.format));
    messages.add_bytes(passes.bytes());
    norm.add<double>(most_windows(l));
    return std::max({messages.bytes(), norm.bytes(), mask_schedule<C>::scratch_bytes(l)});
  }
  //! Returns `config` if it fits the communicator and the layout.
  static step_config checked(C const& comm, scape::layout const& l, step_config const& config) {
    caller const op{"sparse_optimizer", comm.rank(), comm.size()};
    expect_equal(op, "the communicator's size", comm.size(), l.shards(),
                 "a layout has one shard per rank");
    expect_valid(op, l, config.options);
    expect(on_host || !config.options.check_agreement, op,
           "check_agreement is for the host; on streams the ranks are compared before the first "
           "step");
    return config;
  }

  optimizer_state(C& communicator, scape::layout&& parameters, step_config const& given,
                  arena storage, arena offloaded)
      : comm(&communicator),
        layout(std::move(parameters)),
        config(checked(*comm, layout, given)),
        arrays(layout, config, comm->rank(), storage, offloaded),
        masks(*comm, layout, config, storage),
        arguments(who(), layout, config.options.weight_decay, storage),
        history(layout, config, storage),
        tables(layout, storage),
        spare(storage) {
    expect(!config.options.register_memory || registration<C>::contains(*comm, arrays.state), who(),
           "register_memory needs make_optimizer; register memory of your own with "
           "ncclCommRegister");
    arrays.clear<context_type>(who(), layout);
    masks.clear(who());
    resume(who(), 0, 0);
  }
  optimizer_state(optimizer_state const&) = delete;
  optimizer_state& operator=(optimizer_state const&) = delete;

  [[nodiscard]] caller who(std::string_view operation = "sparse_optimizer") const noexcept {
    return {operation, comm->rank(), comm->size()};
  }
  [[nodiscard]] bool settled() const noexcept {
    return slots.started() && masks.densities().settled(slots.calls());
  }
  //! Whether a step may be captured or replayed.
  [[nodiscard]] bool fits_graph() const noexcept { return settled() && !masks.ring().in_flight(); }

  void expect_lengths(caller op, std::size_t weights, std::size_t gradient) const {
    expect_equal(op, "the length of weights", static_cast<std::int64_t>(weights), layout.size());
    expect_equal(op, "the length of gradient", static_cast<std::int64_t>(gradient), layout.size());
  }
  void expect_ready(caller op, context_type const& ctx) const {
    expect_scratch(op, ctx.scratch.size(), needed_scratch);
    scratch_lease::expect_free(op, ctx.scratch);
    order.expect_next(op, step_part::check);
    expect(!runtime::is_capturing(op, ctx) || fits_graph(), op,
           "a captured step needs steps before it until settled() is true, and then synchronize()");
  }

  //! Sets the counters of a run that has come so far.
  void resume(caller op, std::int64_t steps, std::int64_t skipped) {
    auto const& o = config.options;
    step_state fresh{.scalars = {o.beta1, o.beta2, o.epsilon},
                     .steps = steps,
                     .skipped_steps = skipped,
                     .divisor = arguments.divisor(),
                     .bias_correction = o.bias_correction};
    fresh.scalars.legacy = config.legacy_scalars;
    runtime::copy(op, arrays.state, &fresh, sizeof(fresh));
    slots.resume(steps + skipped);
    masks.resume(op, slots.calls());
    history.clear(op);
  }
  void synchronize(context_type const& ctx) {
    if (order.next != step_part::update && masks.ring().in_flight()) {  // else messages are there
      expect_scratch(who(), ctx.scratch.size(), needed_scratch);
      order.guarded([&] { masks.ring().wait_all(ctx); });
    }
    runtime::synchronize(who(), ctx, *comm);
  }
  //! A copy of arrays.state, after the context's work.
  [[nodiscard]] step_state observe(context_type const& ctx) {
    if (config.observers_wait_for_masks && ctx.scratch.size() >= needed_scratch) synchronize(ctx);
    runtime::synchronize(who(), ctx, *comm);
    step_state result;
    runtime::copy(who(), &result, arrays.state, sizeof(result));
    return result;
  }

  // What it was made with.
  C* comm;
  scape::layout layout;
  step_config config;
  std::size_t needed_scratch = scratch_bytes(layout, config);
  double own_norm_bound = config.own_norm_bound(layout);

  // In the caller's storage.
  state_arrays arrays;
  mask_schedule<C> masks;
  stored_arguments<context_type> arguments;
  mask_history<context_type> history;
  tensor_tables<context_type> tables;
  arena spare;

  // Where the training stands.
  graph_slots slots{lagged_mask_allgather<C>::slots(config.options.lag)};
  step_order order;
  step_in_flight in_flight;
  step_report report;
  loaded_facts loaded;
  checkpoint_runs runs;

  typename runtime::beside beside;  //!< for the rounds of the all-to-all
};

}  // namespace scape::detail
