// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! A sparse_optimizer that owns its memory and its context:
//!
//!     auto opt = scape::make_optimizer<scape::adamw>(comm, layout, options);
//!     opt.step(weights, gradient, {.lr = lr});

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <istream>
#include <optional>
#include <ostream>
#include <span>

#include <scape/context/host.hpp>
#include <scape/detail/comm/extensions.hpp>
#include <scape/float16.hpp>
#include <scape/hierarchy.hpp>
#include <scape/optim/recipe.hpp>
#include <scape/optim/sparse_optimizer.hpp>

namespace scape {

namespace detail {

//! Owns zero-filled host or device memory, whichever the communicator uses. If `registered` is
//! true, the memory is registered with the communicator for zero-copy transfers.
template <class C>
class optimizer_buffer {
 public:
  optimizer_buffer(C& comm, bool registered, std::size_t bytes) : plain_(registered ? 0 : bytes) {
    caller const who{"make_optimizer", comm.rank(), comm.size()};
    if (registered) registered_ = registration<C>::allocate(who, comm, bytes);
  }
  [[nodiscard]] std::span<std::byte> bytes() noexcept {
    return registered_.owner ? registered_.bytes : plain_.bytes();
  }

 private:
  typename runtime<typename C::context_type>::buffer plain_;
  registered_memory registered_;
};
//! In a hierarchy, the buffer is registered only with the inter-node communicator, because the
//! intra-node collectives send from the caller's memory.
template <communicator Within, communicator Between>
class optimizer_buffer<hierarchy<Within, Between>> : public optimizer_buffer<Between> {
 public:
  optimizer_buffer(hierarchy<Within, Between>& ranks, bool registered, std::size_t bytes)
      : optimizer_buffer<Between>(ranks.between_nodes(), registered, bytes) {}
};

//! Holds the buffers of an owning_optimizer. It is a base class so that the buffers are allocated
//! before the optimizer is constructed, and freed after it is destroyed.
template <class Optimizer, class Ranks>
struct optimizer_memory {
  optimizer_buffer<Ranks> owned_storage, owned_scratch;
  typename runtime<typename Optimizer::context_type>::host_side_buffer owned_residual;

  template <communicator C>
  optimizer_memory(C& comm, layout const& layout, sparse_optimizer_options const& options)
      : optimizer_memory(options, comm, layout) {}
  template <communicator Within, communicator Between>
  optimizer_memory(hierarchy<Within, Between>& ranks, layout const& layout,
                   sparse_optimizer_options const& options)
      : optimizer_memory(options, ranks, for_job(ranks, layout), ranks.ranks_per_node()) {}

 private:
  template <class... Shape>
  optimizer_memory(sparse_optimizer_options const& options, Ranks& ranks, layout const& layout,
                   Shape... shape)
      : owned_storage(ranks, options.register_memory,
                      Optimizer::storage_bytes(layout, options, shape...)),
        owned_scratch(ranks, options.register_memory,
                      Optimizer::scratch_bytes(layout, options, shape...)),
        owned_residual(options.offload_residual
                           ? Optimizer::residual_bytes(layout, shape..., options.residual_format)
                           : 0) {}
};

}  // namespace detail

//! An optimizer that owns its memory and its execution context, so its common methods need no
//! context argument. Pass context() to the other methods and to checkpoint_directory. It is not
//! movable: initialize a member from make_optimizer(), or pass the constructor's arguments to
//! std::make_unique.
template <update_rule Rule, class C, class Optimizer = sparse_optimizer<Rule, C>>
class owning_optimizer : private detail::optimizer_memory<Optimizer, C>, public Optimizer {
  using base = Optimizer;

 public:
  using context_type = typename C::context_type;

  //! The optimizer runs on the thread pool or CUDA stream of `where`. It allocates its own scratch
  //! memory and ignores that of `where`.
  owning_optimizer(C& comm, layout const& layout, sparse_optimizer_options const& options,
                   context_type const& where)
      : detail::optimizer_memory<base, C>(comm, layout, options),
        base(comm, layout, options, this->owned_storage.bytes(), this->owned_residual.bytes()),
        context_(where) {
    context_.scratch = this->owned_scratch.bytes();
  }
  //! On CUDA, waits for the enqueued work, at most for the communicator's timeout. The destructor
  //! reports no errors, so call synchronize() first to see them.
  ~owning_optimizer() {
    if (std::same_as<context_type, host_context> || std::uncaught_exceptions() > exceptions_)
      return;
    try {
      [[maybe_unused]] typename detail::runtime<context_type>::hold_faults const hold;
      synchronize();
    } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): destructors cannot throw
    }
  }

  [[nodiscard]] context_type const& context() const noexcept { return context_; }

  using base::add_gradient;
  using base::deliver;
  using base::finish_step;
  using base::load;
  using base::next_micro_batch;
  using base::report;
  using base::save;
  using base::set_arguments;
  using base::step;
  using base::synchronize;
  using base::wait_for_masks;
  using base::wait_for_weights;

  template <class Weights, class Gradient>
  step_report const& step(Weights&& weights, Gradient const& gradient,
                          step_arguments const& arguments) {
    return base::step(context_, weights, gradient, arguments);
  }
  template <class Weights, class Gradient>
  step_report const& step(Weights&& weights, Gradient const& gradient) {
    return base::step(context_, weights, gradient);
  }
  template <class Gradient>
  void add_gradient(std::int64_t tensor, Gradient const& gradient, bool last = true) {
    base::add_gradient(context_, tensor, gradient, last);
  }
  template <class Weights>
  step_report const& finish_step(Weights&& weights) {
    return base::finish_step(context_, weights);
  }
  template <class Weights>
  step_report const& deliver(Weights&& weights) {
    return base::deliver(context_, weights);
  }
  [[nodiscard]] std::optional<micro_batch> next_micro_batch(std::int64_t total) {
    return base::next_micro_batch(context_, total);
  }
  void wait_for_weights(std::int64_t tensor) { base::wait_for_weights(context_, tensor); }
  void set_arguments(step_arguments const& arguments) { base::set_arguments(context_, arguments); }
  void wait_for_masks() { base::wait_for_masks(context_); }
  void synchronize() { base::synchronize(context_); }
  [[nodiscard]] step_report report() { return base::report(context_); }
  void save(std::ostream& out) { base::save(context_, out); }
  void load(std::istream& in) { base::load(context_, in); }
  void load(std::span<std::istream* const> files) { base::load(context_, files); }

 private:
  context_type context_;
  int exceptions_ = std::uncaught_exceptions();
};

//! An optimizer on the host. It copies `layout` and `options`; `comm` and `pool` must outlive it.
//! Throws argument_error for invalid options. The .cuh has the overload that takes a stream.
template <update_rule Rule, communicator C>
requires std::same_as<typename C::context_type, host_context>
[[nodiscard]] owning_optimizer<Rule, C> make_optimizer(C& comm, layout const& layout,
                                                       sparse_optimizer_options const& options,
                                                       host_pool* pool = nullptr) {
  return {comm, layout, options, host_context{{}, pool}};
}

}  // namespace scape
