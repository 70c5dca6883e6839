// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What follows the update of the buckets: the top-k of each, and one all-gather of the mask.

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include <scape/detail/buckets/step_context.hpp>
#include <scape/detail/host/reduce.hpp>
#include <scape/detail/update/score.hpp>

namespace scape::detail {

template <communicator C, class Rule>
class bucket_selector : step_context<C> {
  using base = step_context<C>;
  using context_type = typename base::context_type;
  using runtime = typename base::runtime;
  using base::at;
  using base::change_ages;
  using base::noise;
  using base::op_;
  using base::options;
  using base::rank;
  using base::s_;
  using base::set_;
  using base::state;

 public:
  explicit bucket_selector(base const& step) noexcept : base(step) {}

  //! `work` has bucket_set::pool as its scratch memory.
  void run(context_type const& work) const {
    set_.residual.join(op_, work);
    for (auto const& b : set_.buckets) take_back_if_skipped(work, b);
    send_next_mask(work);
  }

 private:
  //! The step does not count, and the owner keeps the sums that it has received in its residual.
  //! Where every step sends everything they are dropped, as in dense training.
  void take_back_if_skipped(context_type const& work, bucket<C> const& b) const {
    auto const* const taken = &set_.facts->taken;
    change_ages(work, b, -1, taken);
    if (!s_.lossy) return;
    auto const shard = b.flight.shards.only(rank()).unless(taken);
    auto* const sums = arena(work.scratch, op_).take<float>(shard.count(0)).data();
    reduce_messages(op_, work, shard, options().format, b.flight.received, sums);
    auto const first = b.layout->begin(rank());
    (s_.arrays.residual + (b.begin + first)).visit([&]<class T>(T* own) {
      for_each_selected(op_, work, shard,
                        add_selected<T>{sums, own, noise(draw_of_skip, b.model_begin + first)});
    });
  }

  void send_next_mask(context_type const& work) const {
    auto const call = s_.slots.calls() + options().lag;
    auto& all = set_.travelling;
    std::ranges::fill(all.counts, 0);
    all.whole_blocks = true;
    for (std::size_t number = 0; auto& b : set_.buckets) {
      b.densities.plan(call, b.next_plan);
      for (std::size_t p = 0; p < all.counts.size(); ++p) all.counts[p] += b.next_plan.counts[p];
      all.whole_blocks = all.whole_blocks && b.next_plan.whole_blocks;
      select_bucket(work, number++, call);
    }
    s_.masks.ring().start(work, *s_.comm, call, all);
  }
  void select_bucket(context_type const& work, std::size_t number, std::int64_t call) const {
    auto const& b = set_.buckets[number];
    auto const words = mask_words(b.layout->shard_size(rank()));
    auto const bits_of = [&](std::int64_t step) {
      return s_.masks.ring().local(step).data() + set_.first_word(number, rank());
    };
    arena scratch(work.scratch, op_);
    auto const selected = scratch.take<mask_word>(b.layout->words_per_shard());
    topk_options topk{.hints = b.hints, .nan = options().nan};
    if (options().lag > 1) {  // not what the masks under way have
      auto const pending = scratch.take<mask_word>(std::ssize(selected));
      for (auto step = call - options().lag + 1; step < call; ++step) {
        runtime::for_each_index(op_, work, words,
                                add_bits{bits_of(step), pending.data(), topk.exclude.empty()});
        topk.exclude = pending;
      }
    }
    auto const own = s_.arrays.owned(b.owned_begin);
    (s_.arrays.residual + (b.begin + b.layout->begin(rank()))).visit([&]<class T>(T* unsent) {
      coordinate_score<Rule, kept<T>> const score{&state()->scalars, own.m, own.age, {unsent}};
      partitioned_topk_mask(with_scratch(work, scratch), *b.layout, b.next_plan, rank(), score,
                            selected, topk);
    });
    runtime::enqueue_copy(op_, work, bits_of(call), selected.data(), at(words) * sizeof(mask_word));
  }
};

}  // namespace scape::detail
