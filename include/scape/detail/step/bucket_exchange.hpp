// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Packs and sends buckets whose gradients by_tensor.hpp has already added to the residual.
//!
//! If the messages of a flush or of a warm-up step do not all fit in memory, the step runs "in
//! pieces", one bucket at a time. Clipping needs the norm of all buckets before any update, so with
//! max_norm each bucket is sent twice: first to compute its norm, and then to update the weights.
//! Both times the messages equal those of an ordinary step.

#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/detail/host/reduce.hpp>
#include <scape/detail/step/decide.hpp>
#include <scape/detail/step/exchange.hpp>
#include <scape/detail/step/select.hpp>
#include <scape/detail/step/shortlist.hpp>

namespace scape::detail {

template <communicator C>
struct bucket_exchange {
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  caller op;
  context_type ctx;
  optimizer_state<C>& s;

  //! Copies and indexes a bucket's part of the step's mask.
  void prepare(std::size_t number) const {
    prepare(number, s.intake->memory[number].incoming, /*with_inbox=*/true);
  }
  //! Prepares and packs a bucket. Buckets may be grouped to share an all-to-all, which starts when
  //! the whole group is packed. If `beside` is true, the all-to-all runs on a separate stream.
  void send(std::size_t number, bool beside) const {
    auto& group = s.intake->group;
    if (number + 1 == s.buckets.size() || number < group.first) begin_group(number);
    if (group.first == group.last) {
      prepare(number);
      return send_alone(number, beside);
    }
    auto const own =
        s.intake->memory[number].incoming.size() - at((s.ranks() - 1) * longest_message(number));
    prepare(number, group.free.first(own), /*with_inbox=*/false);
    group.free = group.free.subspan(own);
    send_in_group(number, beside);
  }
  //! Packs all buckets, and sends each in its own all-to-all. They must have been prepared.
  void send_each() const {
    for (auto number = s.buckets.size(); number-- > 0;) send_alone(number, /*beside=*/false);
  }
  //! Packs all prepared buckets into `out`, and starts one all-to-all for them. The receive buffer
  //! `in` must hold joint_block() bytes for each peer.
  void send_together(std::span<std::byte> out, std::span<std::byte> in) const {
    s.intake->group = {0, s.buckets.size() - 1, s.joint_block(), 0, out.first(in.size()), in};
    for (auto number = s.buckets.size(); number-- > 0;) send_in_group(number, /*beside=*/true);
  }

  //! On the host, polls the running all-to-alls and sums the buckets that have arrived. Polling
  //! also advances the thread and MPI communicators, which move data only while they are called.
  void make_progress() const {
    if constexpr (optimizer_state<C>::on_host &&
                  requires(typename C::handle_type & handle) { handle.ready(ctx); }) {
      auto& in = *s.intake;
      if (!in.has_sent()) return;
      auto const unstarted = in.unsent > in.group.first ? in.group.last + 1 : in.unsent;
      for (auto number = in.unsummed; number > unstarted; --number) {
        auto& b = s.buckets[number - 1];
        if (!b.exchange().ready(b.beside_messages(ctx))) return;
        // Without max_norm, postpone the sum: the trainer may still set max_norm in this step.
        if (s.options().max_norm > 0 && number == in.unsummed) sum_next();
      }
    }
  }
  //! Waits for the all-to-alls of all buckets. Returns a function object that computes two totals
  //! over the ranks: the squared norm of the mean gradient, and how many gradients were not finite.
  //! For `scalars` see gather_norm_and_skip().
  [[nodiscard]] add_terms finish_exchanges(bucket_scalars* scalars = nullptr) const {
    return gather_norm_and_skip(ctx, s, s.intake->squares, scalars, [&] {
      while (s.intake->unsummed > 0) s.in_pieces() ? measure_next_piece() : sum_next();
    });
  }
  //! Runs one bucket's all-to-all in a step that is sent bucket by bucket. Call it after
  //! finish_exchanges().
  SCAPE_COLD void exchange_piece(std::size_t number) const {
    auto& b = s.buckets[number];
    prepare_piece(number);
    s.intake->residual.join(op, ctx);
    auto const work = b.beside_messages(ctx);
    b.exchange().start_exchange(work, b.flight.buffers, s.intake->residual.of(op, ctx, number));
    s.running.bytes.values += b.exchange().sizes().received();
    b.flight.received = b.exchange().finish_exchange(work);
    keep_sums_if_skipped(number, s.intake->piece);
  }

  //! If the step was skipped, undoes its increment of the coordinates' staleness.
  void take_back_if_skipped() const {
    for (auto const& b : s.buckets) change_ages(op, ctx, s, b, -1, &s.arrays.state->stands);
  }
  //! If the step was skipped, each shard's owner adds the gradient sums that it received to its own
  //! residual, so that they are not lost. An optimizer that always sends everything unquantized
  //! drops them instead, as dense training does.
  void keep_sums_if_skipped() const {
    for (std::size_t number = 0; !s.in_pieces() && number < s.buckets.size(); ++number)
      keep_sums_if_skipped(number, s.intake->shared);
  }
  //! Returns the callback that gives select_mask() each bucket's top-k score function.
  template <class Rule>
  [[nodiscard]] auto scores() const {
    return [this](bucket<C> const& b, selection& wanted, auto const& f) {
      if (!b.flight.has_shortlist) s.intake->residual.join(op, ctx);
      (s.arrays.residual + (b.begin + b.layout->begin(s.rank()))).visit([&]<class T>(T* unsent) {
        if (!b.flight.has_shortlist) return f(score_of<Rule>(s, b, kept<T>{unsent}));
        f(score_of<Rule>(s, b,
                         spread_shortlist<T>(op, ctx, b.flight, wanted.scratch, wanted.options)));
      });
    };
  }

 private:
  void keep_sums_if_skipped(std::size_t number, std::span<std::byte> scratch) const {
    if (!s.lossy) return;
    auto const& flight = s.buckets[number].flight;
    auto const shard = flight.shards.only(s.rank()).unless(&s.arrays.state->stands);
    auto* const sums = arena(scratch, op).take<float>(shard.count(0)).data();
    reduce_messages(op, ctx, shard, s.options().format, flight.received, sums);
    s.own_residual(op, ctx, number).visit([&]<class T>(T* own) {
      for_each_selected(op, ctx, shard, add_selected<T>{sums, own, s.noise_of_skip(number)});
    });
  }

  [[nodiscard]] masked_shards copy_mask(std::size_t number, std::span<mask_word> to) const {
    auto const& b = s.buckets[number];
    auto const* const words = s.intake->memory[number].words.data();
    runtime::for_each_index(op, ctx, std::ssize(to),
                            b.mask_copy(s.masks.ring().global(s.call()), words, to.data()));
    return {&b.scaled.parameters(), 0, b.plan.counts, to.data()};
  }
  //! Prepares one bucket's transfer in a step that is sent bucket by bucket. Returns a temporary
  //! buffer with room for one shard of floats.
  SCAPE_COLD std::byte* prepare_piece(std::size_t number) const {
    auto& b = s.buckets[number];
    layout const& l = *b.layout;
    arena memory(s.intake->piece, op);
    auto const room = std::as_writable_bytes(memory.take<float>(l.max_shard_size()));
    auto const shards = copy_mask(number, memory.take<mask_word>(l.mask_words()));
    prepare_exchange(op, ctx, s, b, shards, memory, [&](transfer_sizes const& sizes) {
      return transfer_buffers::shared(memory, sizes);
    });
    return room.data();
  }
  //! The first round of a step that is sent bucket by bucket. Increments the next bucket's
  //! staleness and, with max_norm, sends the bucket to compute its norm. The residual is unchanged.
  SCAPE_COLD void measure_next_piece() const {
    auto const number = s.intake->unsummed - 1;
    bool const clips = s.options().max_norm > 0;
    pack(number, [&](bucket<C>& b, residual_pointer residual) {
      if (!clips) return;
      residual_preview const source{residual, prepare_piece(number)};
      b.exchange().start_exchange(b.beside_messages(ctx), b.flight.buffers, source);
      s.running.bytes.values += b.exchange().sizes().received() - (s.ranks() - 1) * seal_bytes<C>;
    });
    if (clips) return sum_next();
    s.intake->unsummed = number;
  }

  SCAPE_NOINLINE void prepare(std::size_t number, std::span<std::byte> incoming,
                              bool with_inbox) const {
    auto const& own = s.intake->memory[number];
    arena memory(incoming, op);
    auto const buffers = [&](transfer_sizes const& sizes) -> transfer_buffers {
      if (!s.intake->has_inboxes) return {memory.take<std::byte>(sizes.own), {}, {}, {}};
      return {memory.take<std::byte>(sizes.own), own.outgoing.first(at(sizes.total - sizes.own)),
              memory.take<std::byte>(with_inbox ? sizes.received() : 0),
              own.gathered.first(at(sizes.gathered()))};
    };
    prepare_exchange(op, ctx, s, s.buckets[number], copy_mask(number, own.mask), memory, buffers);
  }
  [[nodiscard]] std::int64_t longest_message(std::size_t number) const {
    auto const& b = s.buckets[number];
    return transfer_sizes({b.layout, 0, b.plan.counts, nullptr}, s.options().format, seal_bytes<C>,
                          0, false)
        .longest;
  }
  //! Chooses the buckets that share an all-to-all with bucket `last`. The choice depends only on
  //! the planned message sizes and the options, so all ranks agree. By default the host sends each
  //! bucket alone, since its all-to-alls run concurrently.
  void begin_group(std::size_t last) const {
    auto& group = s.intake->group = {last, last};
    auto const chunks = at(s.options().chunks), count = s.buckets.size();
    auto const peers = s.ranks() - 1;
    if (peers == 0 || (chunks == 0 && optimizer_state<C>::on_host)) return;
    for (group.block = longest_message(last); group.first > 0; --group.first) {
      auto const block = group.block + longest_message(group.first - 1);
      bool const joins = chunks == 0 ? peers * block <= shared_collective_bytes
                                     : (group.first - 1) * chunks / count == last * chunks / count;
      if (!joins) break;
      group.block = block;
    }
    auto const& low = s.intake->memory[group.first];
    auto const high = s.intake->memory[last].incoming;
    std::span const incoming(low.incoming.data(), high.data() + high.size());
    group.out = {low.outgoing.data(), at(peers * group.block)};
    group.in = incoming.first(group.out.size());
    group.free = incoming.subspan(group.out.size());
  }

  //! Calls f(bucket, residual) to pack a bucket, and then increments its staleness. Buckets must be
  //! packed from the last to the first.
  template <class F>
  void pack(std::size_t number, F const& f) const {
    f(s.buckets[number], s.intake->residual.of(op, ctx, number));
    s.intake->residual.retire(op, ctx, number);
    change_ages(op, ctx, s, s.buckets[number], 1, nullptr);
  }
  SCAPE_NOINLINE void send_alone(std::size_t number, bool beside) const {
    pack(number, [&](bucket<C>& b, residual_pointer residual) {
      b.exchange().start_exchange(b.beside_messages(ctx), b.flight.buffers, residual,
                                  {.beside = &s.comm_stream, .all_beside = beside});
      s.running.bytes.values += b.exchange().sizes().received();
    });
  }
  SCAPE_NOINLINE void send_in_group(std::size_t number, bool beside) const {
    auto& group = s.intake->group;
    pack(number, [&](bucket<C>& b, residual_pointer residual) {
      transfer_buffers const part{b.flight.buffers.own,
                                  group.out.subspan(at(group.packed)),
                                  group.in.subspan(at(group.packed)),
                                  {}};
      b.exchange().pack_strided(b.beside_messages(ctx), part, group.block, residual);
      if (s.ranks() > 1) group.packed += b.exchange().sizes().longest;
    });
    if (number > group.first) return;
    s.running.bytes.values += std::ssize(group.in);
    // The group's last bucket holds the shared all-to-all, since it is waited for first.
    auto& last = s.buckets[group.last];
    last.exchange().start_joint_exchange(last.beside_messages(ctx), group.out, group.in,
                                         group.block, beside ? &s.comm_stream : nullptr);
  }
  void sum_next() const {
    auto& in = *s.intake;
    auto const number = --in.unsummed;
    finish_exchange(op, ctx, s, s.buckets[number], &in.scalars->for_sums, &in.squares[number]);
  }
};

}  // namespace scape::detail
