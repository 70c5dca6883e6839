// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The front end of add_gradient(), which gets one tensor at a time. It clips each on its own, adds
//! it to the residual, and sends the buckets from the last to the first, as they become complete.
//!
//! In a hierarchy, a gradient is first added to this rank's sums for the node. Once a batch of
//! tensors is complete, the node averages it, and each rank adds its part of the mean to its
//! residual.
//!
//! A delayed step sends nothing before finish(), because its mask arrives with the previous step's
//! weight update. Neither does a step that is sent bucket by bucket. If node_topology::takes_turns
//! is true, the node's means then reach the residual only in finish(). With overlap_node_sums, a
//! delayed step still computes them during the backward pass: see node_topology::reduce_ahead().

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

#include <scape/detail/base/phase.hpp>
#include <scape/detail/step/accumulate.hpp>
#include <scape/detail/step/agreement.hpp>
#include <scape/detail/step/bucket_exchange.hpp>
#include <scape/detail/step/division.hpp>
#include <scape/detail/step/select.hpp>

namespace scape::detail {

//! The gradient of one tensor. `tensor` indexes the layout's spans, and empty `values` mean zeros.
template <class T>
struct tensor_gradient {
  std::int64_t tensor;
  std::span<T const> values;
};

inline parameter_span const& expect_tensor(caller op, layout const& model, std::int64_t tensor) {
  expect(tensor >= 0 && tensor < std::ssize(model.spans()), op, [&] {
    return concat({"tensor ", tensor, " is not one of the layout's ", model.spans().size()});
  });
  return model.spans()[at(tensor)];
}

template <communicator C, class Topology>
class by_tensor {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;
  using named = phase<context_type>;

 public:
  //! Throws argument_error without options.buckets.
  by_tensor(caller op, context_type const& ctx, optimizer_state<C>& s, Topology& topology)
      : op_(op), ctx_(ctx), s_(s), in_(s.expect_intake(op)), topology_(topology) {}

  template <class T>
  void add(std::int64_t tensor, std::span<T const> gradient, bool last) const {
    tensor_gradient<T> const one{tensor, gradient};
    add(std::span(&one, 1), last);
  }
  //! Adds the gradients of distinct tensors, in any order.
  template <class T>
  void add(std::span<tensor_gradient<T> const> gradients, bool last) const {
    expect_open();
    ++in_.lists;
    for (auto const& g : gradients) expect_gradient(g.tensor, std::ssize(g.values));
    within_step([&] {
      gradient_adder<C, T> adder(op_, ctx_, s_);
      for (auto const& g : gradients) {
        adder.add_tensor(topology_, at(g.tensor), g.values);
        if (!last) continue;
        complete(at(g.tensor));
        if (!can_send()) continue;
        adder.flush();
        send_what_is_complete();
      }
      adder.flush();
      if (last) buckets(ctx_).make_progress();
    });
  }
  //! Adds the last gradient of every tensor, in the order of a backward pass. `gradient` is the
  //! host's view of the whole gradient, as returned by runs_of().
  template <class Gradient>
  void add_all(Gradient const& gradient) const {
    using element = pointee<Gradient>;
    std::array<tensor_gradient<element>, batch_tensors> batch = {};
    auto const spans = model().spans();
    std::size_t count = 0;
    for (auto t = std::ssize(spans); t-- > 0;) {
      auto const& span = spans[at(t)];
      auto& next = batch[count++] = {t, {}};
      for_each_run(gradient + span.offset, span.length, [&](auto, element const* run, auto) {
        if (run != nullptr) next.values = {run, at(span.length)};
      });
      if (count == batch.size() || t == 0)
        add<element>({batch.data(), std::exchange(count, 0)}, /*last=*/true);
    }
  }
  //! Declares that all tensors with an index of at least `tensor` have had their last gradient of
  //! this step, and sends the complete buckets. `tensor` may equal the number of tensors, which
  //! only begins the step.
  SCAPE_NOINLINE void complete_from(std::int64_t tensor, bool polls = true) const {
    if (tensor != std::ssize(in_.added)) expect_tensor(op_, model(), tensor);
    expect_open();
    within_step([&] {
      for (auto t = at(tensor); t < in_.added.size(); ++t) {
        if (in_.added[t] != in_.complete) complete(t);
      }
      send_what_is_complete();
      if (polls) buckets(ctx_).make_progress();
    });
  }

  //! Declares that all tensors have had their last gradient. The node's communicator is then free
  //! for the caller's stream.
  void complete_all() const {
    end_micro_batches(op_, ctx_, s_);
    complete_from(0, /*polls=*/false);
    if (reduces_ahead()) in_.side_stream.join(op_, ctx_);
  }

  //! Declares that the step has all its gradients. Every bucket has then been sent, or is ready to
  //! be sent if the step is delayed. The previous step must no longer be in flight.
  void finish() const {
    complete_all();
    s_.order.begin(op_, step_phase::accumulate);
    if (s_.sends_late()) {
      wait_for_mask();
      if constexpr (Topology::takes_turns) {
        for (auto b = topology_.batches(); b-- > 0;) send_batch(b);
      }
      for (std::size_t b = 0; !s_.in_pieces() && b < s_.buckets.size(); ++b)
        buckets(ctx_).prepare(b);
    }
    if (Topology::takes_turns) in_.side_stream.join(op_, ctx_);
    adopt_bases(op_, ctx_, s_);
  }

 private:
  [[nodiscard]] bucket_exchange<C> buckets(context_type const& work) const {
    return {op_, work, s_};
  }
  //! The layout of the tensors whose gradients the caller hands over.
  [[nodiscard]] layout const& model() const noexcept { return topology_.model(s_); }

  void expect_gradient(std::int64_t tensor, std::int64_t length) const {
    auto const& span = expect_tensor(op_, model(), tensor);
    expect(length == span.length || length == 0, op_, [&] {
      return concat({"the gradient of '", span.name, "' has ", length, " elements, expected ",
                     span.length, " or none"});
    });
    expect(!s_.within_step() || in_.added[at(tensor)] != in_.complete, op_, [&] {
      return concat({"tensor '", span.name,
                     "' has had its last gradient in this step, and may be sent "
                     "already; pass last = false for earlier ones, and finish every step"});
    });
    expect(std::exchange(in_.listed_in[at(tensor)], in_.lists) != in_.lists, op_, [&] {
      return concat({"tensor '", span.name, "' is listed twice; add one gradient per call"});
    });
  }
  void expect_open() const {
    if (!s_.order.is_at(step_phase::accumulate)) return s_.expect_step(op_, ctx_);
    expect_scratch(op_, ctx_.scratch.size(), s_.needed_scratch);
  }
  //! Begins the step unless it has begun, and calls f.
  template <class F>
  void within_step(F const& f) const {
    if (s_.order.begin_adding()) begin_step();
    f();
    s_.order.end_adding();
  }
  SCAPE_NOINLINE void begin_step() const {
    // Wait until the previous step's top-k has read the residual, or has its own copy.
    s_.in_flight() ? s_.delay->background.await_release(op_, ctx_) : s_.join(ctx_);
    end_earlier_division(op_, ctx_, s_);
    std::ranges::fill(in_.added, 0);
    in_.awaited = in_.added.size();
    in_.unreduced = topology_.batches();
    in_.residual.begin_step(op_, ctx_);
  }

  void complete(std::size_t tensor) const {
    if (std::exchange(in_.added[tensor], in_.complete) == 0) topology_.add_zeros(op_, ctx_, tensor);
  }

  //! Returns the offset in the model from which all tensors have had their last gradient.
  [[nodiscard]] std::int64_t complete_begin() const {
    auto const spans = model().spans();
    auto const is_done = [&](std::size_t t) {
      return in_.added[t] == in_.complete || spans[t].length == 0 ||
             spans[t].policy == span_policy::frozen;
    };
    while (in_.awaited > 0 && is_done(in_.awaited - 1)) --in_.awaited;
    return in_.awaited == 0 ? 0 : spans[in_.awaited - 1].offset + spans[in_.awaited - 1].length;
  }
  //! Whether this step's means are computed beside the previous step, and kept for finish(). The
  //! first step waits, because the ranks have yet to compare their settings.
  [[nodiscard]] bool reduces_ahead() const noexcept {
    if constexpr (Topology::takes_turns) {
      return topology_.can_reduce_ahead() && s_.delays() && s_.slots.started();
    } else {
      return false;
    }
  }
  [[nodiscard]] bool can_send() const {
    if constexpr (Topology::is_flat) {
      return can_send_from(complete_begin());
    } else {
      bool const waits = Topology::takes_turns && s_.sends_late() && !reduces_ahead();
      return in_.unreduced > 0 && !waits &&
             topology_.batch(in_.unreduced - 1).model_begin >= complete_begin();
    }
  }
  [[nodiscard]] bool can_send_from(std::int64_t element) const {
    return !s_.sends_late() && in_.unsent > 0 && s_.buckets[in_.unsent - 1].begin >= element;
  }
  SCAPE_NOINLINE void send_what_is_complete() const {
    while (can_send()) {
      if (!s_.sends_late() && !in_.has_sent() && in_.unreduced == topology_.batches()) {
        note_hold(-1);
        wait_for_mask();
        note_hold(1);
      }
      named const sending("scape::reduce_scatter");
      if constexpr (Topology::is_flat) {
        buckets(ctx_).send(--in_.unsent, /*beside=*/true);
      } else if (!reduces_ahead()) {
        send_batch(--in_.unreduced);
      } else if constexpr (Topology::takes_turns) {
        topology_.reduce_ahead(op_, in_.side_stream.after(op_, ctx_), --in_.unreduced);
      }
    }
  }
  //! Averages a batch within the node, adds the mean to the residual, and sends complete buckets.
  void send_batch(std::size_t number) const {
    auto const work = Topology::takes_turns ? in_.side_stream.after(op_, ctx_) : ctx_;
    if (Topology::takes_turns && in_.has_sent()) {
      auto& last = s_.buckets[in_.group.last];
      last.exchange().wait(last.beside_messages(work));
      topology_.meet();
    }
    auto const& batch = topology_.batch(number);
    auto const add_mean = [&]<class T>(auto const& staged, T const* mean) {
      gradient_adder<C, T> adder(op_, staged, s_);
      for (auto first = batch.part_begin; auto const& piece : batch.pieces) {
        adder.add_to_residual({mean + piece.begin, at(piece.size())}, first, topology_.draw());
        first += piece.size();
      }
      adder.flush();
    };
    if (!reduces_ahead()) {
      topology_.with_mean(op_, work, number, add_mean);
    } else if constexpr (Topology::takes_turns) {
      topology_.with_kept_mean(work, number, add_mean);
    }
    while (can_send_from(batch.part_begin))
      buckets(work).send(--in_.unsent, !Topology::takes_turns);
  }

  void note_hold(int sign) const {
    if (!s_.binding.adds_on_worker)
      runtime::run(op_, ctx_, detail::note_hold{&s_.trainer_state()->clock, sign});
  }
  void wait_for_mask() const {
    s_.begin_exchange(ctx_);
    for (auto& b : s_.buckets) b.densities.plan(s_.call(), b.plan);
    in_.unsummed = s_.buckets.size();
    named const waiting("scape::mask");
    // Compare the ranks' settings before sending, since they determine all message sizes.
    if (!s_.slots.started()) expect_same_first_step(op_, ctx_, s_, topology_, {}, 0);
    complete_mask(op_, ctx_, s_);
    // The all-gathers of later steps' masks must end before a collective within the node starts.
    if (Topology::takes_turns) s_.wait_for_mask_transfers(ctx_);
    if (!reduces_ahead()) topology_.meet();
    make_room(op_, ctx_, s_);
  }

  caller op_;
  context_type ctx_;
  optimizer_state<C>& s_;
  tensor_intake<C>& in_;
  Topology& topology_;
};

}  // namespace scape::detail
