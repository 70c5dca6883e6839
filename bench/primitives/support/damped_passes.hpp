// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The optimizer's damping passes over one matrix with 8 directions, on the host or on a device.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <random>
#include <span>
#include <vector>

#include <scape/detail/host/pack.hpp>
#include <scape/detail/host/unpack.hpp>
#include <scape/direction_damping.hpp>

namespace scape::bench {

//! The rank is the first of 16. A change has 10 % of the weights, in 4 bits.
template <class C, class T>
class damped_passes {
 public:
  using context = typename C::context_type;
  static constexpr int ranks = 16, directions = 8;

  //! `values` are whole rows, in the context's memory.
  damped_passes(context const& ctx, std::span<T> values, std::int64_t columns)
      : ctx_(ctx),
        values_(values),
        layout_(n(), ranks, {{.length = n(), .columns = columns}}),
        storage_(direction_damping<C>::storage_bytes(layout_, directions) + 5 * detail::at(n()) +
                 (1 << 16)),
        damper_(
            who,
            {{0, n() / columns, columns, std::min<std::int64_t>(n() / columns / 4, directions)}},
            memory_),
        floats_(upload(std::vector<float>(detail::at(n())))),
        state_(upload(std::vector<detail::step_state>(1))) {
    std::vector<mask_word> mask(detail::at(layout_.mask_words()));
    std::minstd_rand random(static_cast<unsigned>(columns));
    for (int s = 0; s < ranks; ++s) {
      for (std::int64_t i = 0; i < layout_.shard_size(s); ++i) {
        if (random() % 10 != 0) continue;
        mask[detail::at(s * layout_.words_per_shard() + i / 64)] |= mask_word{1} << i % 64;
        ++counts_[detail::at(s)];
      }
    }
    std::vector<std::byte> messages(detail::at(n() / 8 + 1024));
    shards_.mask = mask.data();
    detail::pack(who, host_context{}, shards_, {wire::float4, messages.data()},
                 [&](auto, auto) { return std::uniform_real_distribution(-0.1F, 0.1F)(random); });
    shards_.mask = upload(mask);
    messages_.data = upload(messages);
    detail::mask_index<context>::build(who, ctx, shards_, memory_);
    damper_.set_arguments(who, ctx, upload<group_arguments>({{.lr = 1e-3F, .weight_decay = 0.1F}}));
  }

  //! Adds the values, as a gradient, to a residual of To.
  template <class To>
  void add() const {
    auto const& m = damper_.plan().matrices[0];
    auto job = damper_.rows_of(m, values_.data(), {0, m.rows});
    job.projections = nullptr;
    job.out = reinterpret_cast<std::byte*>(floats_);
    job.window = {0, n()};
    damp_rows(who, ctx_, std::span<detail::row_job<T> const>(&job, 1),
              {detail::row_mode::add, {state_, 0, nullptr, sizeof(To) == 4}});
  }
  template <class To>
  [[nodiscard]] double add_bytes() const {
    return static_cast<double>(detail::at(n()) * (sizeof(T) + 2 * sizeof(To)));
  }

  //! Applies the change to the values, as weights.
  void apply(bool damps) {
    if (!damps)
      return unpack(who, ctx_, shards_, messages_, detail::apply_to<T*>{values_.data(), false});
    detail::row_pass const pass{.mode = detail::row_mode::in_place, .is_update = true};
    detail::weight_rest const rest{floats_, {0, sizeof(T) == 2 ? layout_.shard_size(0) : 0}};
    detail::damped_change<C, T*>{who, ctx_, damper_, pass, values_.data(), {0, n()}, 0, rest}.apply(
        shards_, messages_);
  }
  //! Counts the weights, the mask, the codes, and the owner's rounding errors of 16-bit weights.
  [[nodiscard]] double apply_bytes() const {
    return static_cast<double>(n()) *
           (2.0 * sizeof(T) + 0.175 + (sizeof(T) == 2 ? 8.0 / ranks : 0));
  }

 private:
  using runtime = detail::runtime<context>;
  static constexpr detail::caller who{"damped_passes", 0, ranks};

  [[nodiscard]] std::int64_t n() const { return std::ssize(values_); }
  template <class X>
  X* upload(std::vector<X> const& from) {
    auto const to = memory_.take<X>(std::ssize(from));
    runtime::copy(who, to.data(), from.data(), to.size_bytes());
    return to.data();
  }

  context ctx_;
  std::span<T> values_;
  layout layout_;
  typename runtime::buffer storage_;
  arena memory_{storage_.bytes(), who};
  detail::damper<C> damper_;
  float* floats_;
  detail::step_state* state_;
  std::vector<std::int64_t> counts_ = std::vector<std::int64_t>(ranks);
  detail::masked_shards shards_{&layout_, 0, counts_, nullptr};
  detail::message_set messages_{wire::float4, nullptr};
};

}  // namespace scape::bench
