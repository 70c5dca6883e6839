// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer with options.buckets keeps besides optimizer_state's own members.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <exception>
#include <optional>
#include <span>
#include <vector>

#include <scape/detail/buckets/facts.hpp>
#include <scape/detail/buckets/staged_residual.hpp>
#include <scape/detail/collective/transfer.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/optimizer/config.hpp>
#include <scape/detail/optimizer/density_schedule.hpp>
#include <scape/detail/optimizer/scaled_groups.hpp>
#include <scape/detail/optimizer/step_order.hpp>
#include <scape/detail/update/norm.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/partitioned_topk_mask.hpp>

namespace scape::detail {

template <communicator C>
struct bucket {
  using context_type = typename C::context_type;

  static void add_storage(workspace_size& size, scape::layout const& l, wire format) {
    scaled_groups<context_type>::add_storage(size, l);
    size.add<topk_hint>(most_per_shard(l, &scape::layout::groups));
    size.add<mask_word>(l.mask_words()).add_bytes(incoming_bytes(l, format));
  }
  [[nodiscard]] static std::size_t incoming_bytes(scape::layout const& l, wire format) {
    auto const most = transfer_buffers::most_bytes(l, format);
    workspace_size size;
    size.add<std::byte>(most.own).add<std::byte>(most.received);
    size.add<double>(window_count(l.max_shard_size()));
    return size.add_bytes(mask_index<context_type>::bytes(l, l.shards())).bytes();
  }
  //! Refers to `l` and `config`.
  bucket(caller op, scape::layout const& l, step_config const& config, arena& storage)
      : layout(&l),
        scaled(op, l, op.rank, storage),
        hints(storage.take<topk_hint>(std::ssize(l.groups(op.rank)))),
        mask(storage.take<mask_word>(l.mask_words())),
        incoming(storage.take<std::byte>(
            static_cast<std::int64_t>(incoming_bytes(l, config.options.format)))),
        densities(l, config),
        plan(l.plan(1)),
        next_plan(plan) {}

  //! From when it is sent until the end of the update.
  [[nodiscard]] transfer<C>& exchange() {
    return *sent;  // NOLINT(bugprone-unchecked-optional-access)
  }

  scape::layout const* layout;
  index_range awaited;           //!< the elements of the model whose gradients it needs
  std::int64_t model_begin = 0;  //!< of its elements in the weights
  std::int64_t begin = 0;        //!< of the same in the residual
  std::int64_t owned_begin = 0;  //!< of this rank's shard in the sharded state
  run_list trained;              //!< of that shard, in the sharded state
  int tensors = 0;               //!< of `awaited`, but for frozen ones

  scaled_groups<context_type> scaled;
  std::span<topk_hint> hints;
  std::span<mask_word> mask;
  std::span<std::byte> incoming;  //!< the mask's index, and all messages for this rank's shard
  std::span<std::byte> outgoing;  //!< within bucket_set::pool
  density_schedule densities;
  send_plan plan, next_plan;

  // Within a step.
  int missing = 0;  //!< tensors whose last gradient has not come
  step_in_flight flight;
  std::optional<transfer<C>> sent;  //!< first the all-to-all, then the all-gather
  typename runtime<context_type>::marker weights_ready;
};

template <communicator C>
class bucket_set {
 public:
  using context_type = typename C::context_type;
  using runtime = detail::runtime<context_type>;

  static void add_storage(workspace_size& size, layout const& model,
                          std::span<layout const> layouts, step_config const& config) {
    for (auto const& l : layouts) bucket<C>::add_storage(size, l, config.options.format);
    auto const ranks = layouts[0].shards();
    size.add_bytes(slot_bytes(layouts, config))
        .add_bytes(slot_bytes(layouts, config))
        .add<bucket_facts>(1)
        .template add<step_terms>(ranks)
        .template add<double>(std::ssize(layouts))
        .template add<std::int64_t>((std::ssize(layouts) + 1) * ranks)
        .template add<group_arguments>(model.parameter_groups())
        .add_bytes(pool_bytes(layouts, config));
  }
  //! For own_norms(): the windows of one tensor, or on CUDA the tiles of a batch.
  [[nodiscard]] static std::size_t scratch_bytes(layout const& model) {
    std::int64_t longest = 0;
    for (auto const& span : model.spans()) longest = std::max(longest, span.length);
    auto const tiles = window_count(model.size()) / tile_windows + batch_tensors;
    auto const sums = uses_device_memory<context_type> ? tiles : window_count(longest);
    return workspace_size().add<double>(sums).bytes();
  }

  //! Refers to `layouts` and `config`.
  SCAPE_COLD bucket_set(caller op, layout const& model, geometry const& where,
                        std::span<layout const> layouts, step_config const& config,
                        residual_pointer all, arena& storage)
      : residual(all, ranges_of(where), slot_bytes(layouts, config), storage),
        facts(storage.take<bucket_facts>(1).data()),
        terms(storage.take<step_terms>(op.size)),
        squares(storage.take<double>(std::ssize(layouts))),
        first_words(storage.take<std::int64_t>((std::ssize(layouts) + 1) * op.size)),
        arguments(storage.take<group_arguments>(model.parameter_groups())),
        pool(storage.take<std::byte>(static_cast<std::int64_t>(pool_bytes(layouts, config)))),
        added(model.spans().size()),
        listed_in(added.size()),
        travelling(layouts[0].plan(1)),
        first_words_(at(op.size), 0) {
    auto const awaited = cut_buckets(model.size(), where.part.count, config.options.buckets);
    arena outgoing(pool, op);
    std::int64_t begin = 0, owned = 0;
    for (auto const& l : layouts) {
      auto const number = buckets.size();
      auto& b = buckets.emplace_back(op, l, config, storage);
      b.awaited = awaited[number];
      b.model_begin = where.runs[number].begin;
      b.begin = std::exchange(begin, begin + l.size());
      b.owned_begin = std::exchange(owned, owned + l.shard_size(op.rank));
      b.trained = trained_runs(l, op.rank, b.owned_begin);
      b.outgoing =
          outgoing.take<std::byte>(transfer_buffers::most_bytes(l, config.options.format).others);
      for (int p = 0; p < op.size; ++p)
        first_words_.push_back(first_word(number, p) + mask_words(l.shard_size(p)));
    }
    for (auto const& span : model.spans())
      for_each_awaiting(span, [&](std::size_t b) { ++buckets[b].tensors; });
    runtime::copy(op, first_words.data(), first_words_.data(), first_words.size_bytes());
  }

  //! Calls f(number of the bucket) for those that wait for a tensor, from the last to the first.
  template <class F>
  void for_each_awaiting(parameter_span const& tensor, F const& f) const {
    if (tensor.length == 0 || tensor.policy == span_policy::frozen) return;
    for (auto b = bucket_of(tensor.offset + tensor.length - 1) + 1;
         b > 0 && buckets[b - 1].awaited.end > tensor.offset; --b) {
      f(b - 1);
    }
  }
  [[nodiscard]] std::size_t bucket_of(std::int64_t element) const noexcept {
    auto const end = [](bucket<C> const& b) { return b.awaited.end; };
    return at(std::ranges::upper_bound(buckets, element, {}, end) - buckets.begin());
  }
  //! Of bucket b in a rank's block of the mask that travels; b may be the number of buckets.
  [[nodiscard]] std::int64_t first_word(std::size_t b, int rank) const noexcept {
    return first_words_[b * terms.size() + at(rank)];
  }

  //! Where bucket b is all-gathered on its own. Neighbours take different halves of the pool.
  [[nodiscard]] std::span<std::byte> gather_room(caller op, std::size_t b) {
    arena half(pool.subspan(b % 2 * (pool.size() / 2)), op);
    return half.take<std::byte>(buckets[b].exchange().sizes().gathered());
  }
  [[nodiscard]] bool has_sent() const noexcept { return open && unsent < buckets.size(); }

  //! Orders the context's work after all that runs beside it.
  void join(caller op, context_type const& ctx) {
    residual.join(op, ctx);
    wire.join(op, ctx);
    aside.join(op, ctx);
  }
  //! Completes the all-to-alls of a step that will not be finished, or gives them up.
  void drain(caller op, context_type const& ctx, C& comm) {
    join(op, ctx);
    runtime::drain(op, ctx, comm);
    for (auto& b : buckets) {
      try {
        if (b.sent) b.sent->wait(ctx);
      } catch (std::exception const&) {  // NOLINT(bugprone-empty-catch): the next operation tells
      }
      b.sent.reset();
    }
  }
  //! Continues at `call`, between two steps.
  SCAPE_COLD void resume(caller op, std::int64_t call, rule_scalars const& scalars) {
    bucket_facts fresh{.for_sums = {.scalars = scalars}};
    begin_step{&fresh.for_sums, op.size}();
    runtime::copy(op, facts, &fresh, sizeof(fresh));
    for (auto& b : buckets) {
      std::vector<topk_hint> const none(b.hints.size());
      runtime::copy(op, b.hints.data(), none.data(), b.hints.size_bytes());
      b.densities.resume(call);
    }
    open = selects = false;
  }
  //! After resume(), for each loaded mask in the order of its use: see mask_schedule::adopt().
  SCAPE_COLD void adopt(std::span<mask_word const> loaded) {
    auto const ranks = std::ssize(terms);
    for (std::size_t number = 0; auto& b : buckets) {
      std::vector<mask_word> mask(b.mask.size());
      auto const* const first = first_words_.data() + number++ * terms.size();
      bucket_mask_word const copy{loaded.data(), std::ssize(loaded) / ranks, first, first + ranks,
                                  mask.data(),   std::ssize(mask) / ranks};
      for (std::int64_t i = 0; i < std::ssize(mask); ++i) copy(i);
      b.densities.add_loaded(mask);
    }
  }

  std::deque<bucket<C>> buckets;

  // In the caller's storage.
  staged_residual<context_type> residual;
  bucket_facts* facts;
  std::span<step_terms> terms;
  std::span<double> squares;
  std::span<std::int64_t> first_words;
  std::span<group_arguments> arguments;  //!< for an update that overlaps with the next forward pass
  //! In turn: the outgoing messages of all buckets, the all-gathers of two, the sums of a skipped
  //! step, the top-k's scratch memory, and the decoding of the mask.
  std::span<std::byte> pool;

  typename runtime::beside aside;  //!< for kernels and collectives beside the model's work
  typename runtime::beside wire;   //!< for collectives beside these kernels

  // Where the step stands.
  static constexpr int complete = -1;
  std::vector<int> added;               //!< by tensor: its gradients so far, or `complete`
  std::vector<std::int64_t> listed_in;  //!< by tensor: the last of `lists` that had it
  std::int64_t lists = 0;               //!< of gradients, handed over so far
  std::size_t unsummed = 0;             //!< the buckets before this one
  std::size_t unsent = 0;               //!< the buckets before this one
  bool open = false;                    //!< from the first gradient until the update
  bool selects = false;                 //!< from the update until the top-k
  bool marked = false;                  //!< the last update has recorded bucket::weights_ready
  send_plan travelling;                 //!< the counts of the mask that travels
  step_report report;

 private:
  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }

  static std::size_t slot_bytes(std::span<layout const> layouts, step_config const& config) {
    if (!uses_device_memory<context_type> || !config.options.offload_residual) return 0;
    return config.residual_type().bytes(
        std::ranges::max_element(layouts, {}, &layout::size)->size());
  }
  static std::size_t pool_bytes(std::span<layout const> layouts, step_config const& config) {
    workspace_size outgoing;
    std::size_t most = lagged_mask_allgather<C>::scratch_bytes(owners_layout(layouts));
    for (auto const& l : layouts) {
      auto const messages = transfer_buffers::most_bytes(l, config.options.format);
      outgoing.add<std::byte>(messages.others);
      workspace_size gathered, sums, selection;
      gathered.add<std::byte>(messages.gathered);
      sums.add<float>(l.max_shard_size());
      selection.add<mask_word>(l.words_per_shard()).add<mask_word>(l.words_per_shard());
      selection.add_bytes(partitioned_topk_mask_bytes<context_type>(l));
      auto const halves = std::min<std::size_t>(layouts.size(), 2);
      most = std::max({most, halves * gathered.bytes(), sums.bytes(), selection.bytes()});
    }
    return std::max(most, outgoing.bytes());
  }
  static run_list ranges_of(geometry const& where) {
    run_list ranges;
    for (std::int64_t begin = 0; auto const& run : where.runs) {
      ranges.push_back({begin, begin + run.size()});
      begin += run.size();
    }
    return ranges;
  }
  static run_list trained_runs(layout const& l, int rank, std::int64_t shift) {
    run_list runs;
    for (auto const& [range, group, frozen] : l.group_ranges(rank)) {
      if (frozen) continue;
      if (runs.empty() || runs.back().end != shift + range.begin)
        runs.push_back({shift + range.begin});
      runs.back().end = shift + range.end;
    }
    return runs;
  }

  std::vector<std::int64_t> first_words_;
};

}  // namespace scape::detail
