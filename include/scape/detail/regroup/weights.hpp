// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Gives the ranks of a new job the same weights.
//!
//! After a failed step, the old ranks' weights may differ in every shard. Each shard is therefore
//! taken from its owner, whose moments match it, and a lost owner's shard from the rank with the
//! latest step. Ranks compare hashes and fetch only what differs. The weights that a rank supplies
//! are never overwritten, so a failed transfer can be retried.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <numeric>
#include <span>
#include <vector>

#include <scape/detail/base/tensor_view.hpp>
#include <scape/detail/checkpoint/run_exchange.hpp>
#include <scape/detail/geometry/buckets.hpp>
#include <scape/detail/optimizer/same_start.hpp>

namespace scape::detail {

//! Returns the intersection of two sorted lists of ranges.
[[nodiscard]] inline run_list common_runs(std::span<index_range const> a,
                                          std::span<index_range const> b) {
  run_list result;
  while (!a.empty() && !b.empty()) {
    index_range const both{std::max(a[0].begin, b[0].begin), std::min(a[0].end, b[0].end)};
    if (both.begin < both.end) result.push_back(both);
    auto& done = a[0].end <= b[0].end ? a : b;
    done = done.subspan(1);
  }
  return result;
}

//! Returns the ranges of [0, n) that `runs` does not cover. `runs` need not be sorted.
[[nodiscard]] inline run_list other_runs(run_list runs, std::int64_t n) {
  std::ranges::sort(runs, {}, &index_range::begin);
  runs.push_back({n, n});
  run_list result;
  for (std::int64_t reached = 0; auto const& run : runs) {
    if (run.begin > reached) result.push_back({reached, run.begin});
    reached = std::max(reached, run.end);
  }
  return result;
}

//! A type-erased byte view of the weights in the context's memory, for a flat array or a tensor
//! table.
class weight_bytes {
 public:
  //! `weights` is a pointer or a tensor table that covers the model's `n` elements.
  template <class Weights>
  weight_bytes(Weights const& weights, std::int64_t n)
      : size_(n), element_(sizeof(pointee<Weights>)) {
    for_each_run(weights, n, [&](std::int64_t first, auto* run, std::int64_t count) {
      if (run == nullptr) return;
      tensors_.push_back({{first, first + count}, reinterpret_cast<std::byte*>(run)});
      if (present_.empty() || present_.back().end != first) present_.push_back({first, first});
      present_.back().end += count;
    });
  }

  [[nodiscard]] std::int64_t size() const noexcept { return size_; }
  [[nodiscard]] std::size_t element() const noexcept { return element_; }
  //! The ranges for which weights exist. A tensor table may omit frozen tensors.
  [[nodiscard]] run_list const& present() const noexcept { return present_; }

  template <class F>
  void for_each_tensor(F const& f) const {
    for (auto const& t : tensors_) f(std::span(t.data, bytes(t.range.size())));
  }
  //! Calls f(bytes) for consecutive pieces of a range that is present.
  template <class F>
  void for_each(index_range range, F const& f) const {
    auto next = std::ranges::upper_bound(tensors_, range.begin, {},
                                         [](tensor const& t) { return t.range.end; });
    for (; range.begin < range.end; ++next) {
      auto const end = std::min(range.end, next->range.end);
      f(std::span(next->data + bytes(range.begin - next->range.begin), bytes(end - range.begin)));
      range.begin = end;
    }
  }

 private:
  struct tensor {
    index_range range;
    std::byte* data;
  };
  [[nodiscard]] std::size_t bytes(std::int64_t count) const noexcept {
    return static_cast<std::size_t>(count) * element_;
  }

  std::int64_t size_;
  std::size_t element_;
  std::vector<tensor> tensors_;
  run_list present_;
};

//! The ranges of the weights that a member can supply to the others.
struct weight_offer {
  run_list owned;          //!< the shard that the member owned in the old job
  run_list valid;          //!< the member's whole node part in the old job
  std::int64_t calls = 0;  //!< the step count of these weights, including skipped steps
};

template <communicator C>
class weight_transfer {
 public:
  using context_type = typename C::context_type;

  //! `comm` and `weights` must outlive this object.
  weight_transfer(caller who, context_type const& ctx, C& comm, weight_bytes const& weights)
      : who_(who), ctx_(ctx), comm_(&comm), weights_(&weights) {}

  //! Makes this rank's weights in the ranges `wants` equal to those of the members that supply
  //! them. Returns the number of bytes received. Collective and blocking.
  std::int64_t run(weight_offer const& own, run_list const& wants) {
    auto const members = gather_members(own, wants);
    auto const source_ranges = source_ranges_of(members);
    auto const differs = compare(source_ranges, wants);

    run_traffic traffic{.holders = std::vector<int>(members.size()),
                        .element = weights_->element(),
                        .is_sum = false};
    std::iota(traffic.holders.begin(), traffic.holders.end(), 0);
    for (int target = 0; target < comm_->size(); ++target) {
      for (std::size_t i = 0; i < source_ranges.size(); ++i) {
        int const source = static_cast<int>(i / ranges_per_member);
        if (differs[at(target) * source_ranges.size() + i] == 0) continue;
        if (source != comm_->rank() && target != comm_->rank()) continue;
        for (auto const& run : common_runs(source_ranges[i], members[at(target)].wants)) {
          (source == comm_->rank() ? traffic.out : traffic.in)
              .push_back({source, target, run.begin, run.begin, run.size()});
        }
      }
    }
    traffic.read = [&](reshard_run const& piece, std::byte* to) {
      weights_->for_each({piece.from, piece.from + piece.length}, [&](auto bytes) {
        backend::enqueue_copy(who_, ctx_, to, bytes.data(), bytes.size());
        to += bytes.size();
      });
    };
    std::int64_t received = 0;
    run_exchange(who_, ctx_, *comm_, traffic, exchange_round_bytes)
        .run([&](reshard_run const& piece, std::span<std::byte const> from) {
          received += std::ssize(from);
          weights_->for_each({piece.to, piece.to + piece.length}, [&](auto bytes) {
            backend::copy(who_, bytes.data(), from.data(), bytes.size());
            from = from.subspan(bytes.size());
          });
        });
    return received;
  }

 private:
  using backend = runtime<context_type>;
  struct member {
    weight_offer offer;
    run_list wants;
  };
  //! Each member supplies two lists of ranges: its own shard, and the shards of lost ranks.
  static constexpr std::size_t ranges_per_member = 2;

  template <class T>
  [[nodiscard]] std::vector<T> gather(std::vector<T> const& own) const {
    return gather_values(who_, ctx_, *comm_, own);
  }

  [[nodiscard]] std::vector<member> gather_members(weight_offer const& own,
                                                   run_list const& wants) const {
    auto const longest = std::max({own.owned.size(), own.valid.size(), wants.size()});
    auto const each = std::ranges::max(gather(std::vector(1, longest)));
    run_list message = {{own.calls, 0}};
    for (auto const* runs : {&own.owned, &own.valid, &wants}) {
      message.insert(message.end(), runs->begin(), runs->end());
      message.resize(message.size() + each - runs->size());
    }
    auto const all = gather(message);
    std::vector<member> members(at(comm_->size()));
    for (auto next = all.begin(); auto& m : members) {
      m.offer.calls = next++->begin;
      for (auto* runs : {&m.offer.owned, &m.offer.valid, &m.wants}) {
        for (auto left = each; left > 0; --left, ++next) {
          if (next->size() > 0) runs->push_back(*next);
        }
      }
    }
    return members;
  }

  //! Returns the ranges that each member m supplies: entry 2 m is its own shard, and entry 2 m + 1
  //! is what it supplies on behalf of lost ranks.
  [[nodiscard]] std::vector<run_list> source_ranges_of(std::span<member const> members) const {
    std::vector<run_list> source_ranges(members.size() * ranges_per_member);
    run_list given;
    auto const give = [&](std::size_t entry, run_list const& runs) {
      source_ranges[entry] = common_runs(runs, weights_->present());
      given.insert(given.end(), runs.begin(), runs.end());
    };
    for (std::size_t m = 0; m < members.size(); ++m)
      give(m * ranges_per_member, members[m].offer.owned);
    std::vector<std::size_t> order(members.size());
    std::iota(order.begin(), order.end(), 0);
    std::ranges::stable_sort(order, {}, [&](std::size_t m) { return -members[m].offer.calls; });
    auto lost = other_runs(given, weights_->size());
    for (auto const m : order) {
      auto const found = common_runs(lost, members[m].offer.valid);
      if (found.empty()) continue;
      give(m * ranges_per_member + 1, found);
      lost = other_runs(given, weights_->size());
    }
    return source_ranges;
  }

  //! For each member and each entry of `source_ranges`: whether the member needs those weights.
  [[nodiscard]] std::vector<char> compare(std::span<run_list const> source_ranges,
                                          run_list const& wants) const {
    std::vector<std::uint64_t> own(source_ranges.size());
    std::vector<char> differs(source_ranges.size());
    for (std::size_t i = 0; i < source_ranges.size(); ++i) {
      bool const gives = i / ranges_per_member == at(comm_->rank());
      differs[i] = !gives && overlap_of(source_ranges[i], wants) > 0;
      if (!gives && differs[i] == 0) continue;
      xxh64 hash;
      for (auto const& run : source_ranges[i])
        weights_->for_each(run, [&](auto bytes) { add_to_hash<context_type>(who_, hash, bytes); });
      own[i] = hash.value();
    }
    auto const first = own.begin() + comm_->rank() * std::ptrdiff_t{ranges_per_member};
    auto const right = gather(std::vector(first, first + ranges_per_member));
    for (std::size_t i = 0; i < source_ranges.size(); ++i)
      differs[i] = differs[i] != 0 && own[i] != right[i];
    return gather(differs);
  }

  caller who_;
  context_type ctx_;
  C* comm_;
  weight_bytes const* weights_;
};

}  // namespace scape::detail
