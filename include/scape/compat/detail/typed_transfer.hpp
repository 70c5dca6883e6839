// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The engine of the collectives whose element type is the wire format. Their messages are plain
//! arrays, and their scratch memory depends on the number of values alone.

#include <algorithm>
#include <cmath>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>

#include <scape/compat/detail/typed_elements.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/collective/collective_checks.hpp>
#include <scape/detail/collective/trailer.hpp>
#include <scape/detail/collective/transfer_buffers.hpp>
#include <scape/detail/comm/sealed.hpp>
#include <scape/detail/host/mask_index.hpp>
#include <scape/detail/message/replica.hpp>

namespace scape::detail {

//! Elements that a rank receives at a time: those of all ranks, unless the shards are unbalanced.
[[nodiscard]] constexpr std::int64_t inbox_capacity(std::int64_t values) noexcept {
  return values == 0 ? 0 : values + values / 4 + 1024;
}

template <class T>
[[nodiscard]] workspace_size typed_transfer_size(std::int64_t values) noexcept {
  workspace_size size;
  size.add<T>(values);
  size.add<T>(inbox_capacity(std::min(values, std::int64_t{1} << 62)));
  return size.add<sum_type<T>>(values);
}

//! One status byte per rank.
struct write_receipt {
  verdict const* outcome;
  message_status* all;
  int rank;
  SCAPE_HOST_DEVICE void operator()(std::int64_t r) const noexcept {
    all[r] = r == rank ? status_of(outcome) : message_status::missing;
  }
};
struct read_receipt {
  verdict* outcome;
  message_status const* all;
  SCAPE_HOST_DEVICE void operator()(std::int64_t r) const noexcept {
    if (outcome->bad_seal >= 0) return outcome->raise({fault_kind::undelivered, outcome->bad_seal});
    expect_valid_status(outcome, static_cast<int>(r), all[r]);
  }
};

template <communicator C, class T>
class typed_transfer {
 public:
  using context_type = typename C::context_type;

  //! Checks the mask. Every operation takes its scratch memory before it changes anything.
  explicit typed_transfer(collective_call<C> const& call)
      : who_(call.who),
        ctx_(call.ctx),
        comm_(*call.comm),
        shards_(call.shards),
        scratch_(ctx_.scratch, who_),
        packed_(scratch_.take<T>(call.total())) {
    scratch_lease::expect_free(who_, ctx_.scratch);
    if constexpr (on_device) {
      outcome_ = scratch_.take<verdict>(1).data();
      receipts_ = scratch_.take<message_status>(who_.size);
      seals_ = scratch_.take<seal>(2 * std::int64_t{who_.size});
      alarm_.sender = &outcome_->bad_seal;
    }
    mask_index<context_type>::check(who_, ctx_, shards_, scratch_, outcome_);
    mask_index<context_type>::build(who_, ctx_, shards_, scratch_);
  }

  void reduce_scatter(T const* dense, T* sums) {
    take_inbox();
    for_each_selected(who_, ctx_, shards_, gather_element<T>{dense, packed_.data()});
    scatter_sums(sums);
  }
  template <class Gradient>
  void reduce_scatter(accumulate_element<Gradient> const& in, T* sums) {
    with_feedback(in, [&] { scatter_sums(sums); });
  }

  //! The packed values are divided evenly among the ranks, whatever the shards are.
  template <class Gradient>
  void all_reduce(accumulate_element<Gradient> const& in, T* sums) {
    auto const total = std::ssize(packed_);
    auto const count = [&](int r) {
      auto const part = part_of(total, r, who_.size);
      return part.second - part.first;
    };
    with_feedback(in, [&] {
      sum_own_part(count);
      auto const begin = part_of(total, who_.rank, who_.size).first;
      convert(partial_.data(), count(who_.rank), inbox_.data() + begin);
      gather_parts(inbox_.first(packed_.size()), count);
      exchange_receipts();
      convert(inbox_.data(), total, sums);
    });
  }

  void all_gather(T* vector) {
    auto const begin = shards_.packed_begin(who_.rank);
    for_each_selected(who_, ctx_, shards_.only(who_.rank),
                      gather_element<T>{vector + shards_.begin(who_.rank), packed_.data() + begin});
    gather_parts(packed_, [&](int r) { return shards_.count(r); });
    exchange_receipts();
    for_each_selected(who_, ctx_, shards_.unless(failed()),
                      scatter_element<T>{vector, packed_.data()});
  }

 private:
  using backend = runtime<context_type>;
  static constexpr bool on_device = !std::same_as<context_type, host_context>;

  static std::size_t at(std::int64_t i) noexcept { return static_cast<std::size_t>(i); }
  [[nodiscard]] bool const* failed() const noexcept {
    return on_device ? &outcome_->failed : nullptr;
  }
  void take_inbox() {
    inbox_ = scratch_.take<T>(inbox_capacity(std::ssize(packed_)));
    partial_ = scratch_.take<sum_type<T>>(std::ssize(packed_));
  }
  template <class From>
  void convert(From const* from, std::int64_t count, T* to) const {
    backend::for_each_index(who_, ctx_, count, convert_element<From, T>{from, to}, failed());
  }

  //! Packs with error feedback and calls send(). If that fails, the values return to the residual.
  template <class Gradient, class Send>
  void with_feedback(accumulate_element<Gradient> const& in, Send const& send) {
    take_inbox();
    for_each_selected(who_, ctx_, shards_,
                      split_element<T>{in.residual, packed_.data(), largest_sent<T>(who_.size)},
                      in);
    return_element<T> const give_back{in.residual, packed_.data()};
    try {
      send();
    } catch (...) {
      for_each_selected(who_, ctx_, shards_, give_back);
      throw;
    }
    if constexpr (on_device)
      for_each_selected(who_, ctx_, shards_.unless(&outcome_->nothing_to_return), give_back);
  }

  void scatter_sums(T* sums) {
    sum_own_part([&](int r) { return shards_.count(r); });
    exchange_receipts();
    convert(partial_.data(), shards_.count(who_.rank), sums);
  }

  //! Sums this rank's part of every rank's packed values into partial_, in rank order. Rank r has
  //! count(r) of them. As many ranks send at a time as every inbox has room for.
  template <class Count>
  void sum_own_part(Count const& count) {
    std::int64_t longest = 0;
    for (int r = 0; r < who_.size; ++r) longest = std::max(longest, count(r));
    auto const own = count(who_.rank);
    auto const batch = longest == 0 ? who_.size : std::ssize(inbox_) / longest;
    for (std::int64_t first = 0; first < who_.size; first += batch) {
      auto const senders = std::min(batch, who_.size - first);
      bool const sends = who_.rank >= first && who_.rank < first + senders;
      auto& counts = byte_counts::zeroed(who_.size);
      for (int r = 0; sends && r < who_.size; ++r)
        counts.send[at(r)] = count(r) * std::int64_t{sizeof(T)};
      std::fill_n(counts.recv.begin() + first, senders, own * std::int64_t{sizeof(T)});
      auto const work = with_scratch(ctx_, scratch_);
      auto const out = std::as_bytes(packed_.first(sends ? packed_.size() : 0));
      auto const in = std::as_writable_bytes(inbox_.first(at(senders * own)));
      exchange_with_seals(
          who_, work, comm_, alarm_, seals_,
          [&](int r) {
            return out.subspan(at(block_begin(counts.send, r)), at(counts.send[at(r)]));
          },
          [&](int r) {
            return in.subspan(at(block_begin(counts.recv, r)), at(counts.recv[at(r)]));
          },
          [&] { comm_.exchange(work, out, counts.send, in, counts.recv).wait(ctx_); });
      backend::for_each_index(
          who_, ctx_, own, sum_element<T>{inbox_.data(), own, senders, first == 0, partial_.data()},
          failed());
    }
  }

  //! An all-gather in place.
  template <class U, class Count>
  void gather_parts(std::span<U> all, Count const& count) {
    auto& counts = byte_counts::zeroed(who_.size).recv;
    for (int r = 0; r < who_.size; ++r) counts[at(r)] = count(r) * std::int64_t{sizeof(U)};
    sealed_collective(who_, with_scratch(ctx_, scratch_), comm_, alarm_)
        .all_gather(std::as_writable_bytes(all), counts, nullptr, seals_.first(seals_.size() / 2))
        .wait(ctx_, counts);
  }

  //! On a device nothing throws in time, so the ranks tell each other whether their values count.
  void exchange_receipts() {
    if constexpr (on_device) {
      backend::for_each_index(who_, ctx_, who_.size,
                              write_receipt{outcome_, receipts_.data(), who_.rank});
      gather_parts(receipts_, [](int) { return std::int64_t{1}; });
      backend::for_each_index(who_, ctx_, who_.size, read_receipt{outcome_, receipts_.data()});
    }
  }

  caller who_;
  context_type ctx_;
  C& comm_;
  masked_shards shards_;
  arena scratch_;
  std::span<T> packed_, inbox_;
  std::span<sum_type<T>> partial_;
  verdict* outcome_ = nullptr;
  std::span<message_status> receipts_;
  std::span<seal> seals_;
  seal_alarm alarm_;
};

}  // namespace scape::detail
