// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Saves and loads the pending weight update of a delayed step, which a checkpoint holds as a
//! stored_flight. Each rank stores its own shard in decoded form, so that a job with any number of
//! ranks and any wire format can apply the update.

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/detail/base/huge_pages.hpp>
#include <scape/detail/checkpoint/in_flight.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/detail/optimizer/state.hpp>

namespace scape::detail {

//! Decodes this rank's shard of a delayed step's pending weight update, for a checkpoint. For a
//! skipped step it decodes the received gradient sums instead, if those must be kept. The step's
//! background work must have ended. Waits for the context's work.
template <communicator C>
[[nodiscard]] SCAPE_COLD stored_flight stored_flight_of(caller op,
                                                        typename C::context_type const& ctx,
                                                        optimizer_state<C>& s, bool skipped) {
  using runtime = typename optimizer_state<C>::runtime;
  auto const format = s.options().format;
  if (skipped && !(s.intake && s.lossy)) return {};
  auto const taken = format == wire::float32 ? stored_flight::weights : stored_flight::changes;
  stored_flight result{skipped ? stored_flight::sums : taken};
  resize_in_huge_pages(result.words, s.arrays.m.size());
  for (auto const& b : s.buckets) {
    auto const shard = b.flight.shards.only(s.rank()).unless(nullptr);
    if (shard.count(0) == 0) continue;
    std::vector<float> values(at(shard.count(0)));
    std::vector<mask_word> mask(at(mask_words(shard.length(0))));
    typename runtime::buffer decoded(values.size() * sizeof(float));
    received_messages const own{b.flight.own_changes, nullptr, 0, 1, 0};
    reduce_messages(op, ctx, shard, format, skipped ? b.flight.received : own,
                    reinterpret_cast<float*>(decoded.bytes().data()));
    runtime::finish(op, ctx);
    runtime::copy(op, values.data(), decoded.bytes().data(), values.size() * sizeof(float));
    runtime::copy(op, mask.data(), shard.mask, mask.size() * sizeof(mask_word));
    auto first = at(b.owned_begin);
    for (auto const* value = values.data(); auto word : mask) {
      for (; word != 0; word &= word - 1) {
        auto const i = first + static_cast<std::size_t>(std::countr_zero(word));
        result.words[i] = stored_flight::word_of(*value++);
      }
      first += mask_word_bits;
    }
  }
  return result;
}

//! Appends a bucket's next values from the loaded pending update, s.loaded.flight, until `to` has
//! `most` entries. The first element of this rank's shard gets the index `first`. Elements that are
//! now frozen are left out.
template <communicator C>
void take_loaded(optimizer_state<C>& s, bucket<C> const& b, std::int64_t first, std::size_t most,
                 std::vector<indexed_value>& to) {
  auto& next = s.loaded.delivered;
  for (auto const& part : b.layout->group_ranges(s.rank())) {
    if (part.frozen) continue;
    auto i = std::max(part.range.begin, next - b.owned_begin);
    for (; i < part.range.end && to.size() < most; next = b.owned_begin + ++i) {
      auto const word = s.loaded.flight.words[at(b.owned_begin + i)];
      if (word != 0) to.push_back(indexed_value::of(first + i, stored_flight::value_of(word)));
    }
  }
}

template <class To>
struct add_indexed {
  indexed_value const* values;
  To* to;
  rounding_noise noise;
  SCAPE_HOST_DEVICE void operator()(std::int64_t i) const noexcept {
    add_selected<To>{&values[i].value, to, noise}(values[i].index(), 0);
  }
};

template <communicator C>
void add_loaded_sums(caller op, typename C::context_type const& ctx, optimizer_state<C>& s,
                     std::span<indexed_value> staging) {
  using runtime = typename optimizer_state<C>::runtime;
  std::vector<indexed_value> piece;
  for (std::size_t b = 0; b < s.buckets.size(); ++b) {
    do {
      piece.clear();
      take_loaded(s, s.buckets[b], 0, staging.size(), piece);
      runtime::copy(op, staging.data(), piece.data(), piece.size() * sizeof(indexed_value));
      s.own_residual(op, ctx, b).visit([&]<class T>(T* own) {
        runtime::for_each_index(op, ctx, std::ssize(piece),
                                add_indexed<T>{staging.data(), own, s.noise_of_skip(b)});
      });
      runtime::finish(op, ctx);
    } while (!piece.empty());
  }
}

//! All-gathers the next chunk of a loaded checkpoint's pending weight update, and returns it in
//! temporary memory as pairs of weight index and value. Clears s.loaded.flight after the last
//! chunk. Collective and blocking.
template <communicator C>
SCAPE_COLD std::span<indexed_value> next_loaded_changes(caller op,
                                                        typename C::context_type const& ctx,
                                                        optimizer_state<C>& s) {
  using runtime = typename optimizer_state<C>::runtime;
  runtime::synchronize(op, ctx, *s.comm);
  auto const ranks = at(s.ranks());
  // The chunk size must be equal on all ranks, and fit the scratch memory for decoding a mask.
  auto room = at(s.sharded().words_per_shard()) * sizeof(mask_word);
  if (s.intake) room = std::min(room, s.intake->pool.size() / ranks);
  // If that memory is tiny, use `exchanged`, which has this many bytes for each rank.
  constexpr auto least = sizeof(start_record) - sizeof(seal);
  auto const most = std::max(room, least) / sizeof(indexed_value);
  arena scratch(s.for_masks(ctx).scratch, op);
  auto const all =
      room > least
          ? scratch.take<indexed_value>(static_cast<std::int64_t>(ranks * most))
          : std::span(reinterpret_cast<indexed_value*>(s.arrays.exchanged.data()), ranks * most);
  if (s.loaded.flight.kind == stored_flight::sums) {
    add_loaded_sums(op, ctx, s, all);
    s.loaded.flight = {};
    return {};
  }

  std::vector<indexed_value> piece;
  for (auto const& b : s.buckets) take_loaded(s, b, b.own_weights, most, piece);
  piece.resize(most);
  auto const own = all.subspan(at(s.rank()) * most, most);
  runtime::copy(op, own.data(), piece.data(), own.size_bytes());
  std::vector<std::int64_t> const counts(ranks, static_cast<std::int64_t>(own.size_bytes()));
  auto const work = with_scratch(ctx, scratch);
  auto const seals = std::as_writable_bytes(s.arrays.exchanged).last(ranks * sizeof(seal));
  sealed_collective(op, work, *s.comm)
      .all_gather(std::as_writable_bytes(all), counts, nullptr,
                  {reinterpret_cast<seal*>(seals.data()), ranks})
      .wait(work);
  runtime::synchronize(op, ctx, *s.comm);
  bool any_is_full = false;
  for (std::size_t r = 1; r <= ranks; ++r) {
    indexed_value last;
    runtime::copy(op, &last, &all[r * most - 1], sizeof(last));
    any_is_full = any_is_full || last.index() >= 0;
  }
  if (!any_is_full) s.loaded.flight = {};
  return all;
}

}  // namespace scape::detail
