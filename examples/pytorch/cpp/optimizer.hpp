// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! sparse_optimizer for a caller that has addresses, a stream and a process group: what the Python
//! package binds, without Python and without a header of torch. For streams include
//! <scape/optim/sparse_optimizer.cuh> before it.

#include <unistd.h>

#include <algorithm>
#include <array>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <istream>
#include <memory>
#include <optional>
#include <ostream>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include <scape/context/host.hpp>
#include <scape/detail/embedding/interface.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/recipe.hpp>

#include "groups.hpp"
#include "saved_state.hpp"
#include "tensor_state.hpp"

namespace scape::pytorch {

//! A saved state that was read and checked, but is not in use yet.
struct loaded_state {
  std::int64_t calls;             //!< steps taken and skipped
  std::function<void()> restore;  //!< takes it over
};

using state_source = std::function<void(detail::checkpoint_loader&)>;

//! Of the weights, and of the gradients that check() takes.
enum class element_type : std::uint8_t { float32, bfloat16, float16 };

//! One of the optimizers below. `stream` is the address of a CUDA stream, and 0 on the host. In a
//! node its tensors are this rank's node part, but all calls take the addresses of the whole ones.
class optimizer {
 public:
  virtual ~optimizer() = default;

  //! What caller and step tell each other, in the memory of the optimizer.
  struct shared {
    double* nonfinite;           //!< behind check(): how many ranks want to skip the step
    double* squared_norm;        //!< behind reduce(): of the mean; its least and most follow
    group_arguments* arguments;  //!< written before update(): one for every tensor
    tensor_settings* settings;   //!< likewise
    std::int64_t* steps;         //!< of every tensor; no part of save()
    float* divisor;              //!< of the gradient; written before check()
    bool* skipped;               //!< set before deliver(), it keeps the weights as they are
  };
  [[nodiscard]] virtual shared memory() const = 0;
  //! Of a bool that tells, in the stream's order, whether all messages so far were intact. If not,
  //! `nonfinite` and `squared_norm` are undefined.
  [[nodiscard]] virtual address intact(address stream) = 0;
  //! Where the shards begin, and this rank's state. Some spans may be empty.
  struct shard_state {
    std::span<std::int64_t const> boundaries;
    std::pair<address, std::int64_t> residual;  //!< and its number of elements
    std::span<float const> first_moment, second_moment, weight_residual;
    std::span<std::uint16_t const> ages;
  };
  [[nodiscard]] virtual shard_state shard() const = 0;
  virtual void set_max_norm(float max_norm) = 0;
  //! See embedded_optimizer::set_shares(). It may run while a delayed step is in flight.
  virtual void set_shares(std::vector<double> const& shares, address spare, address stream) = 0;
  [[nodiscard]] virtual std::size_t spare_bytes() const = 0;
  //! For these two, see embedded_optimizer.
  virtual void arrive(address stream) = 0;
  virtual void note_meeting(address stream) = 0;
  //! Returns the address of two doubles: see embedded_optimizer::write_link_times().
  [[nodiscard]] virtual address link_times(address stream) = 0;
  //! For these two, see embedded_optimizer.
  virtual void choose_density(std::int64_t call, double density) = 0;
  [[nodiscard]] virtual bool is_link_bound(address stream) = 0;
  //! Between steps: see step_arguments::flush.
  virtual void flush_next(address stream) = 0;

  //! With buckets: adds a gradient, and not the last, for each of distinct tensors in any order.
  //! Address 0 is no gradient, and `element` need not be that of the weights. On CUDA it takes two
  //! launches per 128 tensors. Throws argument_error before anything is added.
  virtual void add_gradients(counts const& tensors, addresses const& gradients,
                             element_type element, address stream) = 0;
  //! With buckets: the tensors from this one on have had their last gradient. Sends the buckets
  //! that are complete. `tensor` may be the number of tensors, which only begins the step.
  virtual void complete_from(std::int64_t tensor, address stream) = 0;
  //! A step is all three, in this order. The tensors stay where they are until it is done, and
  //! a gradient at address 0 is zero. Further groups of ranks may add up what memory() has; with
  //! buckets, both sums after reduce(). `may_send` promises that nothing uses the process group
  //! between check() and reduce(), so that the values may travel beside the flags.
  virtual void check(addresses weights, addresses gradients, address stream, bool may_send) = 0;
  virtual void reduce(address stream) = 0;
  //! Returns the step's density, without synchronizing.
  virtual double update(address stream) = 0;
  //! In a node, after update(): fills in the other ranks' parts of the weights.
  virtual void all_gather(address stream) = 0;
  //! With buckets, update() leaves the top-k to this call, or to the next one that needs it.
  virtual void select(address stream) = 0;
  //! Orders `stream` after the mask's all-gather, which update() leaves running.
  virtual void wait_for_masks(address stream) = 0;
  //! For the next three, see embedded_optimizer.
  virtual void restart_boosts(std::int64_t begin, std::int64_t end, address stream) = 0;
  [[nodiscard]] virtual std::array<std::span<std::byte>, 2> boost_memory() = 0;
  virtual void reload_boosts(address stream) = 0;

  //! Whether the step that has begun, or else the next one, is delayed. It is then deliver(),
  //! check() and hand_over(), and the three calls after these on any thread or stream.
  [[nodiscard]] virtual bool delays() const = 0;
  //! Once update_delayed() is done: applies its changes, or collectively those of a loaded state.
  //! Returns whether there were any. In a node, all_gather() follows.
  virtual bool deliver(addresses weights, address stream) = 0;
  //! Whether deliver() is collective, because it has to exchange the pieces of a flush.
  [[nodiscard]] virtual bool awaits_pieces() const = 0;
  //! Reads `arguments`, and ends the step for the trainer: its weights and gradients are free. If
  //! it returns false, the weights and add_gradients() have to wait for update_delayed().
  virtual bool hand_over(address stream) = 0;
  //! Packs the delayed step's gradient and sends it to the shards' owners. Once this returns, the
  //! trainer's thread may begin the next step while reduce_delayed() and update_delayed() run. It
  //! may then write `divisor`, and call add_gradients(), complete_from(), set_max_norm(), delays()
  //! and report().
  virtual void send_delayed(address stream) = 0;
  //! Afterwards further groups of ranks may add up both sums.
  virtual void reduce_delayed(address stream) = 0;
  //! Reads `settings`. Updates the shard, and gathers the changes and the next mask.
  virtual void update_delayed(address stream) = 0;
  //! Of the last step whose changes are in the weights, without synchronizing.
  [[nodiscard]] virtual double density() const = 0;

  //! Of the memory that was allocated; the rest is scratch.
  [[nodiscard]] virtual std::size_t state_bytes() const = 0;
  //! See embedded_optimizer::pinned_bytes().
  [[nodiscard]] virtual std::size_t pinned_bytes() const = 0;
  [[nodiscard]] virtual step_report report(address stream) = 0;
  [[nodiscard]] virtual std::string save(address stream) = 0;
  //! The state that this rank has saved.
  [[nodiscard]] virtual loaded_state read(std::string_view state, address stream) = 0;
  //! The state that `source` gives to a loader.
  [[nodiscard]] virtual loaded_state read_from(state_source const& source, address stream) = 0;
  //! Promises that no step follows a load, so read_from() takes only what deliver() needs.
  virtual void read_only_flight() = 0;

  //! After a failure only save(), read(), progress() and move_state() go on.
  [[nodiscard]] virtual bool failed() const = 0;
  virtual void interrupt() = 0;
  //! See detail::halt(). No other thread may be in the optimizer.
  [[nodiscard]] virtual detail::progress progress(address stream) = 0;
  //! See detail::move_state(). `next` and `last` are this one, another of its class, or null.
  //! all_gather() on `next` may follow.
  virtual detail::moved_state move_state(process_group const& group, optimizer* next,
                                         optimizer* last, addresses weights,
                                         detail::progress reached, address stream) = 0;
};

//! Learning rate and weight decay are its own.
struct tensor {
  std::string name;
  std::int64_t length;
  bool sparse;                                   //!< or always sent
  std::optional<double> density = std::nullopt;  //!< of its own
  std::int64_t columns = 0;                      //!< of the whole tensor, for damping
  std::int64_t rows = 0;                         //!< this and the next: see parameter_span
  bool transposed = false;
  bool takes_updates = false;
};

//! The caller's vectors.
struct vectors {
  element_type type = element_type::float32;
  address residual = 0;  //!< for options.offload_residual: its elements, and 512 bytes
};

template <class Rule, class Context>
class optimizer_of final : public optimizer {
 public:
  optimizer_of(std::vector<tensor> const& tensors, sparse_optimizer_options const& options,
               process_group group, int threads, layout_options const& shards, vectors given,
               node_group node = {})
      : group_(std::move(group)),
        element_type_(given.type),
        damped_(options.damping > 0),
        pool_(new host_pool(threads)),
        layout_(layout_of(tensors, group_.size,
                          options.buckets > 0 ? without_boundaries(shards) : shards)),
        plan_(std::move(node.plan)),
        placement_{.boundaries = options.buckets > 0 ? shards.boundaries : counts{},
                   .slice_begins = slice_begins(),
                   .is_given_densities = true,
                   .is_zeroed = !options.offload_residual},
        densities_(options.densities.begin(), options.densities.end()),
        state_bytes_(own_bytes() + embedded::storage_bytes(who(), layout_, options, placement_)),
        memory_(allocate(state_bytes_ + type::scratch_bytes(layout_, options))),
        optimizer_(
            comm_, layout_, with_own_densities(options), placement_,
            memory_.first(state_bytes_).subspan(own_bytes()),
            std::span(
                reinterpret_cast<std::byte*>(given.residual),
                given.residual == 0 ? 0 : type::residual_bytes(layout_, options.residual_format))) {
    arena memory(memory_, who());
    settings_ = memory.take<tensor_settings>(tensor_count()).data();
    steps_ = memory.take<std::int64_t>(tensor_count()).data();
    scalars_ = memory.take<rule_scalars>(tensor_count());
    link_times_ = memory.take<double>(2).data();
    intact_ = memory.take<bool>(1).data();
    paused_ = memory.take<bool>(tensor_count()).data();
    optimizer_.use_group_scalars(scalars_);
    optimizer_.use_paused_groups(paused_);
    if (group_.allocate_extra) {
      optimizer_.use_allocator([this](std::size_t bytes) {
        return reinterpret_cast<std::byte*>(group_.allocate_extra(bytes));
      });
    }
    if (plan_)
      node_ = std::make_unique<node_type>(*plan_, std::move(node.calls), node.sums, memory);
  }

  [[nodiscard]] shared memory() const override {
    return {optimizer_->sums().nonfinite,
            optimizer_->sums().squared_norm,
            optimizer_->arguments().data(),
            settings_,
            steps_,
            optimizer_->gradient_divisor(),
            optimizer_.skipped()};
  }
  [[nodiscard]] address intact(address stream) override {
    detail::runtime<Context>::for_each_index(who(), context_beside(stream), 1,
                                             read_failure{failure_flag(), intact_});
    return reinterpret_cast<address>(intact_);
  }
  [[nodiscard]] shard_state shard() const override {
    return {optimizer_.boundaries(),
            {reinterpret_cast<address>(optimizer_.residual()), layout_.size()},
            optimizer_->first_moment(),
            optimizer_->second_moment(),
            optimizer_->weight_residual(),
            optimizer_->ages()};
  }
  void set_max_norm(float max_norm) override { optimizer_->set_max_norm(max_norm); }
  void set_shares(std::vector<double> const& shares, address spare, address stream) override {
    optimizer_.set_shares(context(stream), shares, reinterpret_cast<std::byte*>(spare));
  }
  [[nodiscard]] std::size_t spare_bytes() const override { return optimizer_.spare_bytes(); }
  void arrive(address stream) override { optimizer_.arrive(context_beside(stream)); }
  void note_meeting(address stream) override { optimizer_.note_meeting(context_beside(stream)); }
  [[nodiscard]] address link_times(address stream) override {
    optimizer_.write_link_times(context_beside(stream), link_times_);
    return reinterpret_cast<address>(link_times_);
  }
  void choose_density(std::int64_t call, double density) override {
    optimizer_.choose_density(call, density);
  }
  [[nodiscard]] bool is_link_bound(address stream) override {
    select(stream);
    return optimizer_.is_link_bound(context(stream));
  }
  void flush_next(address stream) override {
    select(stream);
    optimizer_.flush_next();
  }
  void add_gradients(counts const& tensors, addresses const& gradients, element_type element,
                     address stream) override {
    detail::expect_equal(who(), "the number of addresses", std::ssize(gradients),
                         std::ssize(tensors));
    add(tensors, gradients, element, false, stream);
  }
  void complete_from(std::int64_t tensor, address stream) override {
    select(stream);
    optimizer_.with_tensors(context(stream), node_.get(),
                            [&](auto const& front) { front.complete_from(tensor); });
  }
  void check(addresses weights, addresses gradients, address stream, bool may_send) override {
    detail::expect_equal(who(), "the number of weights", std::ssize(weights), tensor_count());
    detail::expect_equal(who(), "the number of gradients", std::ssize(gradients), tensor_count());
    weights_ = std::move(weights);
    gradients_ = std::move(gradients);
    if (!has_buckets()) {
      if (node_) average_in_node(stream);
      return with_tensors(
          [&](auto const& w, auto const& g) { optimizer_.check(context(stream), w, g, may_send); });
    }
    counts tensors;
    addresses given;
    for (auto t = gradients_.size(); t-- > 0;) {
      if (gradients_[t] == 0) continue;
      tensors.push_back(static_cast<std::int64_t>(t));
      given.push_back(gradients_[t]);
    }
    if (!tensors.empty()) add(tensors, given, element_type_, true, stream);
    if (node_) complete_from(0, stream);
  }
  void reduce(address stream) override {
    select(stream);
    if (has_buckets()) return optimizer_.reduce(context(stream));
    with_tensors([&](auto const&, auto const& g) { optimizer_->reduce(context(stream), g); });
  }
  double update(address stream) override {
    auto const ctx = context(stream);
    count_step(ctx);
    with_tensors([&](auto const& w, auto const& g) {
      if (!has_buckets()) return static_cast<void>(optimizer_->update(ctx, w, g));
      optimizer_.update_weights(ctx, w);
    });
    return optimizer_.density();
  }
  void all_gather(address stream) override {
    if (!node_) return;
    with_type(element_type_, [&]<class T>(T) {
      node_->all_gather(who(), context(stream), at<T>(model(), weights_));
    });
  }
  void select(address stream) override {
    if (has_buckets()) optimizer_.select(context(stream));
  }
  void wait_for_masks(address stream) override {
    select(stream);
    optimizer_->wait_for_masks(context(stream));
  }
  void restart_boosts(std::int64_t begin, std::int64_t end, address stream) override {
    optimizer_.restart_boosts(context(stream), {begin, end});
  }
  [[nodiscard]] std::array<std::span<std::byte>, 2> boost_memory() override {
    return optimizer_.boost_memory();
  }
  void reload_boosts(address stream) override {
    select(stream);
    optimizer_.reload_boosts(context(stream));
  }

  [[nodiscard]] bool delays() const override { return optimizer_.delays(); }
  bool deliver(addresses weights, address stream) override {
    detail::expect_equal(who(), "the number of weights", std::ssize(weights), tensor_count());
    select(stream);
    weights_ = std::move(weights);
    bool any = false;
    with_tensors([&](auto const& w, auto const&) { any = optimizer_.deliver(context(stream), w); });
    return any;
  }
  [[nodiscard]] bool awaits_pieces() const override { return optimizer_.awaits_pieces(); }
  bool hand_over(address stream) override {
    bool has_copies = false;
    with_tensors([&](auto const& w, auto const& g) {
      has_copies = optimizer_.hand_over(context(stream), w, g);
    });
    return has_copies;
  }
  void send_delayed(address stream) override {
    optimizer_.run_delayed(context(stream), detail::delayed_phase::send);
  }
  void reduce_delayed(address stream) override {
    optimizer_.run_delayed(context_beside(stream), detail::delayed_phase::sum);
  }
  void update_delayed(address stream) override {
    count_step(context_beside(stream));
    optimizer_.run_delayed(context_beside(stream), detail::delayed_phase::update);
  }
  [[nodiscard]] double density() const override { return optimizer_.density(); }

  [[nodiscard]] std::size_t state_bytes() const override { return state_bytes_; }
  [[nodiscard]] std::size_t pinned_bytes() const override { return optimizer_.pinned_bytes(); }
  [[nodiscard]] step_report report(address stream) override {
    select(stream);
    return optimizer_->report(context(stream));
  }
  [[nodiscard]] std::string save(address stream) override {
    select(stream);
    // Reserves an upper bound, because a string that grows holds its content twice.
    auto header = 1024 + shard().boundaries.size_bytes();
    for (auto const& span : layout_.spans()) header += span.name.size() + 2 * sizeof(span.length);
    std::string state;
    detail::reserve_in_huge_pages(
        state, header + state_bytes_ + (delays() ? shard().first_moment.size_bytes() : 0));
    appending_buffer buffer(state);
    std::ostream out(&buffer);
    optimizer_->save(context(stream), out);
    return state;
  }
  [[nodiscard]] loaded_state read(std::string_view state, address stream) override {
    memory_stream in(state);
    select(stream);
    return loaded(optimizer_->read(context(stream), in));
  }
  [[nodiscard]] loaded_state read_from(state_source const& source, address stream) override {
    select(stream);
    auto const loader =
        std::make_shared<detail::checkpoint_loader>(optimizer_.loader(context(stream)));
    if (reads_only_flight_) loader->set_only_flight();
    source(*loader);
    return {loader->calls(), [this, loader] { optimizer_.restore(*loader); }};
  }
  void read_only_flight() override { reads_only_flight_ = true; }

  [[nodiscard]] bool failed() const override { return optimizer_.has_failed(); }
  void interrupt() override { optimizer_.interrupt(); }
  [[nodiscard]] detail::progress progress(address stream) override {
    try {
      select(stream);
    } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): it is marked as failed
    }
    return optimizer_.halt(context(stream));
  }
  detail::moved_state move_state(process_group const& group, optimizer* next, optimizer* last,
                                 addresses weights, detail::progress reached,
                                 address stream) override {
    detail::expect_equal(who(), "the number of weights", std::ssize(weights), tensor_count());
    auto* const to = dynamic_cast<optimizer_of*>(next);
    auto* const from = dynamic_cast<optimizer_of*>(last);
    detail::expect(to == next && from == last, who(), "the rules or the devices differ");
    auto const own = from != nullptr ? std::optional(from->progress(stream)) : std::nullopt;
    weights_ = std::move(weights);
    group_communicator<Context> comm(group);
    auto ctx = context(stream);
    if constexpr (!std::same_as<Context,
                                host_context>) {  // messages must lie in the group's memory
      auto const bytes = std::max(ctx.scratch.size(), detail::move_scratch_bytes);
      ctx.scratch = {reinterpret_cast<std::byte*>(group.allocate(bytes)), bytes};
    }
    detail::moved_state moved;
    with_tensors([&](auto const& w, auto const&) {
      moved = embedded::move(ctx, comm, to != nullptr ? &to->optimizer_ : nullptr,
                             from != nullptr ? &from->optimizer_ : nullptr, own, reached, w);
    });
    return moved;
  }

 private:
  using embedded = detail::embedded_optimizer<pausable<Rule>, group_communicator<Context>>;
  using type = typename embedded::type;
  using node_type = detail::embedded_node<Context>;

  static layout_options without_boundaries(layout_options shards) {
    shards.boundaries.clear();
    return shards;
  }

  [[nodiscard]] sparse_optimizer_options with_own_densities(sparse_optimizer_options o) const {
    o.densities = densities_;
    return o;
  }
  [[nodiscard]] detail::caller who() const noexcept {
    return {"sparse_optimizer", group_.rank, group_.size};
  }
  [[nodiscard]] std::int64_t tensor_count() const noexcept { return layout_.parameter_groups(); }
  [[nodiscard]] bool has_buckets() const noexcept { return optimizer_.has_buckets(); }
  //! Of the whole tensors.
  [[nodiscard]] layout const& model() const noexcept { return plan_ ? plan_->model : layout_; }

  [[nodiscard]] counts slice_begins() const {
    counts begins(layout_.spans().size());
    for (std::size_t t = 0; plan_ && t < begins.size(); ++t)
      begins[t] = plan_->cut.slice_of(t).begin;
    return begins;
  }
  [[nodiscard]] int const* failure_flag() const noexcept {
    if constexpr (requires { comm_.failure_flag(); }) {
      return comm_.failure_flag();
    } else {
      return nullptr;
    }
  }
  void count_step(Context const& ctx) {
    detail::runtime<Context>::for_each_index(
        who(), ctx, tensor_count(),
        advance_tensor{settings_, optimizer_->sums().nonfinite, steps_, scalars_.data(),
                       failure_flag(), damped_, paused_});
  }
  //! Replaces the gradients by this rank's part of the node's mean.
  void average_in_node(address stream) {
    with_type(element_type_, [&]<class T>(T) {
      auto const* const mean =
          node_->reduce_scatter(who(), context(stream), at<T const>(model(), gradients_));
      for (std::size_t t = 0; auto const& span : layout_.spans())
        gradients_[t++] = reinterpret_cast<address>(mean + span.offset);
    });
  }
  void add(counts const& tensors, addresses const& gradients, element_type element, bool last,
           address stream) {
    select(stream);
    with_type(element, [&]<class T>(T) {
      std::vector<detail::tensor_gradient<T>> list(tensors.size());
      for (std::size_t i = 0; i < list.size(); ++i) {
        auto const length = detail::expect_tensor(who(), model(), tensors[i]).length;
        list[i] = {tensors[i],
                   {reinterpret_cast<T const*>(gradients[i]),
                    gradients[i] == 0 ? 0 : static_cast<std::size_t>(length)}};
      }
      optimizer_.with_tensors(context(stream), node_.get(), [&](auto const& front) {
        front.add(std::span(std::as_const(list)), last);
      });
    });
  }
  //! Before the optimizer's storage.
  [[nodiscard]] std::size_t own_bytes() const {
    workspace_size size;
    size.add<tensor_settings>(tensor_count()).template add<std::int64_t>(tensor_count());
    size.add<rule_scalars>(tensor_count()).template add<double>(2).template add<bool>(1);
    size.add<bool>(tensor_count());
    if (plan_) node_type::add_storage(size, *plan_);
    return size.bytes();
  }

  loaded_state loaded(typename type::loaded_state&& state) {
    auto const held = std::make_shared<typename type::loaded_state>(std::move(state));
    return {held->calls(), [this, held] { optimizer_->restore(*held); }};
  }

  static layout layout_of(std::vector<tensor> const& tensors, int ranks,
                          layout_options const& shards) {
    std::vector<parameter_span> spans;
    std::int64_t n = 0;
    for (auto const& t : tensors) {
      spans.push_back({.name = t.name,
                       .offset = std::exchange(n, n + t.length),
                       .length = t.length,
                       .policy = t.sparse ? span_policy::sparse : span_policy::always,
                       .density = t.density,
                       .group = static_cast<int>(spans.size()),
                       .columns = t.columns,
                       .rows = t.rows,
                       .transposed = t.transposed,
                       .input = t.takes_updates ? span_input::update : span_input::gradient});
    }
    return {n, ranks, std::move(spans), shards};
  }
  std::span<std::byte> allocate(std::size_t bytes) {
    return {reinterpret_cast<std::byte*>(group_.allocate(bytes)), bytes};
  }
  template <class F>
  static void with_type(element_type element, F const& f) {
    switch (element) {
      case element_type::float32:
        return f(float{});
      case element_type::bfloat16:
        return f(bfloat16{});
      case element_type::float16:
        return f(float16{});
    }
  }
  //! Calls f with this rank's part of the weights and the gradient of the step that has begun.
  template <class F>
  void with_tensors(F const& f) const {
    with_type(element_type_, [&]<class T>(T) {
      auto weights = at<T>(model(), weights_);
      for (std::size_t t = 0; plan_ && t < weights.size(); ++t) {
        auto const own = plan_->cut.slice_of(t);
        weights[t] = weights[t].subspan(static_cast<std::size_t>(own.begin),
                                        static_cast<std::size_t>(own.size()));
      }
      f(weights, at<T const>(layout_, gradients_));
    });
  }
  template <class T>
  [[nodiscard]] static std::vector<std::span<T>> at(layout const& l, addresses const& all) {
    std::vector<std::span<T>> tensors(all.size());
    for (std::size_t t = 0; t < all.size(); ++t) {
      auto const length = all[t] == 0 ? 0 : static_cast<std::size_t>(l.spans()[t].length);
      tensors[t] = std::span(reinterpret_cast<T*>(all[t]), length);
    }
    return tensors;
  }
  //! The memory behind the state is scratch.
  Context context(address stream) {
    auto const scratch = memory_.subspan(state_bytes_);
    if constexpr (std::same_as<Context, host_context>) {
      return {scratch, pool_.get()};
    } else {
      return {reinterpret_cast<decltype(Context::stream)>(stream), scratch};
    }
  }
  //! The pool is busy with the next gradients.
  Context context_beside(address stream) {
    auto ctx = context(stream);
    if constexpr (std::same_as<Context, host_context>) ctx.pool = nullptr;
    return ctx;
  }

  //! A forked process, as a DataLoader's, has none of the threads that the destructor would end.
  struct end_pool {
    pid_t process = getpid();
    void operator()(host_pool* pool) const noexcept {
      if (getpid() == process) delete pool;
    }
  };

  process_group group_;
  element_type element_type_;
  bool damped_;
  bool reads_only_flight_ = false;
  group_communicator<Context> comm_{group_};
  std::unique_ptr<host_pool, end_pool> pool_;
  layout layout_;
  std::shared_ptr<detail::node_plan const> plan_;
  detail::state_placement placement_;
  std::vector<double> densities_;
  std::size_t state_bytes_;
  std::span<std::byte> memory_;
  embedded optimizer_;
  std::unique_ptr<node_type> node_;
  tensor_settings* settings_ = nullptr;
  std::int64_t* steps_ = nullptr;
  double* link_times_ = nullptr;
  bool* intact_ = nullptr;
  bool* paused_ = nullptr;
  std::span<rule_scalars> scalars_;
  addresses weights_, gradients_;  // of the step that has begun
};

//! The optimizer with the rule of that name, on a backend.
template <class Context>
std::unique_ptr<optimizer> make_optimizer(std::string_view rule, std::vector<tensor> const& tensors,
                                          sparse_optimizer_options const& options,
                                          process_group group, int threads,
                                          layout_options const& shards = {}, vectors given = {},
                                          node_group node = {}) {
  auto const make = [&]<class Rule>(Rule) -> std::unique_ptr<optimizer> {
    return std::make_unique<optimizer_of<Rule, Context>>(tensors, options, std::move(group),
                                                         threads, shards, given, std::move(node));
  };
  return rule == adamw::name ? make(adamw{}) : make(adams{});
}

}  // namespace scape::pytorch
