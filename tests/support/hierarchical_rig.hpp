// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank of a hierarchical training on any backend, over communicators that count bytes.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <filesystem>
#include <limits>
#include <memory>
#include <span>
#include <sstream>
#include <string>
#include <vector>

#include <scape/scape.hpp>

#include "backend.hpp"
#include "counting_communicator.hpp"
#include "rank_data.hpp"

namespace scape::testing {

//! Fails the test if an operation starts before those of the other level have been waited for.
template <class C>
struct counted_level : counting_communicator<C, true> {
  using base = counting_communicator<C, true>;
  struct decrement {
    void operator()(int* count) const noexcept { --*count; }
  };
  struct handle_type {
    typename C::handle_type operation;
    std::unique_ptr<int, decrement> pending;
    void wait(typename C::context_type const& ctx) {
      pending.reset();
      operation.wait(ctx);
    }
  };

  explicit counted_level(C& comm) : base(comm), counted(&comm) {}
  template <class... A>
  handle_type all_gather(A const&... a) {
    return started(base::all_gather(a...));
  }
  template <class... A>
  handle_type exchange(A const&... a) {
    return started(base::exchange(a...));
  }
  void abort(std::string const& why) { counted->abort(why); }

  handle_type started(typename C::handle_type operation) {
    if (other != nullptr && other->pending > 0) FAIL_CHECK("both levels have operations in flight");
    most_pending = std::max(most_pending, ++pending);
    return {std::move(operation), std::unique_ptr<int, decrement>(&pending)};
  }

  C* counted;
  counted_level const* other = nullptr;
  int pending = 0, most_pending = 0;
  int continued = 0;  //!< operations for which the host never waits
};
template <class Backend>
using level_of = counted_level<typename Backend::communicator>;

}  // namespace scape::testing

template <class C>
struct scape::detail::hints<scape::testing::counted_level<C>> : hints<C> {
  static void continue_operation(testing::counted_level<C>& level) {
    ++level.continued;
    hints<C>::continue_operation(*level.counted);
  }
  static void fail_together(testing::counted_level<C>& a, testing::counted_level<C>& b) {
    hints<C>::fail_together(*a.counted, *b.counted);
  }
  static void set_machines(testing::counted_level<C>& level, std::span<std::uint64_t const> all) {
    hints<C>::set_machines(*level.counted, all);
  }
  static void note_delay(testing::counted_level<C>& level) { hints<C>::note_delay(*level.counted); }
  static void begin_tail(testing::counted_level<C>& level, auto const& work) {
    hints<C>::begin_tail(*level.counted, work);
  }
  static void end_tail(testing::counted_level<C>& level, auto const& work) {
    hints<C>::end_tail(*level.counted, work);
  }
};

template <scape::detail::has_scattered_exchange C>
struct scape::detail::scattered_exchange<scape::testing::counted_level<C>> {
  static auto start(testing::counted_level<C>& level, typename C::context_type const& ctx,
                    send_blocks send, recv_blocks recv) {
    ++level.exchanges.calls;
    for (auto const block : recv) level.exchanges.bytes += std::ssize(block);
    return level.started(scattered_exchange<C>::start(*level.counted, ctx, send, recv));
  }
};

namespace scape::testing {

template <class C>
hierarchy<C> split(C& job, int width) {
  if constexpr (requires { job.native_handle(); }) {
    return make_hierarchy(job.native_handle(), width);
  } else {
    return make_hierarchy(job, width);
  }
}

template <class C, class F>
void with_nodes(C& job, int width, F const& f) {
  auto plain = split(job, width);
  hierarchy ranks(counted_level(plain.within_node()), counted_level(plain.between_nodes()));
  ranks.within_node().other = &ranks.between_nodes();
  ranks.between_nodes().other = &ranks.within_node();
  CHECK(plain.rank() == job.rank());
  f(ranks);
}
template <class Backend, class F>
void on_nodes(int nodes, int width, F const& f) {
  Backend::ranks(nodes * width, [&](auto& job) { with_nodes(job, width, f); });
}

inline constexpr std::array<group_arguments, 2> rig_groups = {{{0.01F, 0.1F}, {0.02F, 0}}};

//! Matrices, a frozen tensor, and 1-D tensors at the end in a group of their own.
inline layout rig_layout(std::int64_t n, int ranks, layout_options const& options = {}) {
  auto const unit = n / 10;
  return {n,
          ranks,
          {{"first", 0, 4 * unit},
           {"frozen", 4 * unit, unit, span_policy::frozen},
           {"second", 5 * unit, 4 * unit},
           {"norms", 9 * unit, n - 9 * unit, span_policy::always, {}, 1}},
          options};
}
inline sparse_optimizer_options rig_options(double density) {
  return {.density = density, .ramp_steps = 0, .max_norm = 1};
}
//! Small integers, and NaN where nobody may look.
inline std::vector<float> rig_gradient(layout const& l, int rank, std::int64_t call) {
  auto g = integer_gradient(3, rank, call, l.size());
  for (auto const& s : l.spans()) {
    if (s.policy != span_policy::frozen) continue;
    std::fill_n(g.begin() + s.offset, s.length, std::numeric_limits<float>::quiet_NaN());
  }
  return g;
}

//! Weights of type T and a gradient of type G lie in the backend's memory, `offset` elements after
//! an aligned address.
template <class Backend, class T = float, class G = T>
struct hierarchical_rig {
  using runtime = detail::runtime<typename Backend::context>;
  hierarchy<level_of<Backend>>& ranks;
  typename Backend::place place;
  typename Backend::buffer weight_memory, gradient_memory;
  std::span<T> weights;
  std::span<G> gradient;
  owning_hierarchical_optimizer<adamw, level_of<Backend>> opt;

  hierarchical_rig(hierarchy<level_of<Backend>>& job, layout const& l,
                   sparse_optimizer_options const& options, int offset = 0)
      : ranks(job),
        weight_memory(at(l.size() + offset) * sizeof(T)),
        gradient_memory(sendable_bytes(at(l.size() + offset) * sizeof(G))),
        weights(reinterpret_cast<T*>(weight_memory.bytes().data()) + offset, at(l.size())),
        gradient(reinterpret_cast<G*>(gradient_memory.bytes().data()) + offset, at(l.size())),
        opt(make(l, options)) {
    write(weights, initial_weights(l.size()));
  }

  step_report step(std::vector<float> const& values) {
    write(gradient, values);
    auto const groups = std::span(rig_groups).first(at(opt.parameters().parameter_groups()));
    opt.step(weights, gradient, {.groups = groups});
    return opt.report();
  }
  step_report train_until(std::int64_t calls) {
    while (opt.calls() < calls) step(rig_gradient(opt.parameters(), ranks.rank(), opt.calls()));
    return opt.report();
  }
  void save(std::filesystem::path const& folder,
            saved_residuals residuals = saved_residuals::per_rank) {
    checkpoint_directory(folder).save(opt.context(), opt, weights, residuals);
  }
  void load(std::filesystem::path const& folder) {
    (void)checkpoint_directory(folder).load(opt.context(), opt, weights);
  }

  template <class U>
  static void write(std::span<U> to, std::vector<float> const& values) {
    std::vector<U> const converted(values.begin(), values.end());
    runtime::copy("test", to.data(), converted.data(), to.size_bytes());
  }
  [[nodiscard]] std::vector<float> read() const {
    std::vector<T> values(weights.size());
    runtime::copy("test", values.data(), weights.data(), weights.size_bytes());
    return make_vector(std::ssize(values),
                       [&](auto j) { return static_cast<float>(values[at(j)]); });
  }
  [[nodiscard]] std::string saved() {
    std::ostringstream out;
    opt.save(out);
    return out.str();
  }
  [[nodiscard]] auto& part_state() {
    using part = sparse_optimizer<adamw, level_of<Backend>>;
    return detail::internals::of(const_cast<part&>(opt.part_optimizer()));
  }
  //! The optimizer's record with the residuals' mean. Collective.
  [[nodiscard]] std::string saved_mean(std::size_t round_bytes = detail::exchange_round_bytes) {
    auto& state = part_state();
    auto const view = detail::view_of("test", state, opt.context());
    std::ostringstream out;
    detail::mean_state("test", opt.context(), *state.comm, state.where, view, round_bytes)
        .save("test", out);
    return out.str();
  }
  //! The same as for a large model: in many rounds, which without buckets use the scratch memory.
  [[nodiscard]] std::string mean_in_rounds() { return saved_mean(256); }
  //! Of all weights and this rank's whole state.
  [[nodiscard]] std::uint64_t hash() {
    auto const state = hash_of<char>(saved());
    return scramble(state, hash_of<float>(read()));
  }
  template <class Value>
  [[nodiscard]] std::vector<Value> gathered(Value own) {
    opt.wait_for_masks();
    return gather(opt.context(), ranks, own);
  }
  void check_replicas() {
    auto const own = hash_of<float>(read());
    CHECK(std::ranges::count(gathered(own), own) == ranks.size());
  }

 private:
  owning_hierarchical_optimizer<adamw, level_of<Backend>> make(
      layout const& l, sparse_optimizer_options const& options) {
    if constexpr (Backend::cuda) {
      return make_optimizer<adamw>(ranks, l, options, place.stream.get());
    } else {
      return make_optimizer<adamw>(ranks, l, options);
    }
  }
};

}  // namespace scape::testing
