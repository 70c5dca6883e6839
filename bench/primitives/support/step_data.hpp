// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The passes of a step, one at a time, on the host and on a device.

#include <cmath>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <random>
#include <span>
#include <string>
#include <vector>

#include <benchmark/benchmark.h>

#include <scape/detail/arithmetic/mask_ranges.hpp>
#include <scape/detail/host/norm.hpp>
#include <scape/detail/host/update.hpp>
#include <scape/detail/primitives/transfer.hpp>
#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/wire.hpp>

namespace scape::bench {

enum class step_pass { accumulate, measure, update, update_adamw, apply };

//! What rank 1 of two works on in a step of AdamS or AdamW; each rank owns half of the elements.
//! @tparam Array  zeroed elements in the memory of the context
template <class Context, template <class> class Array>
class step_data {
 public:
  using runtime = detail::runtime<Context>;

  step_data(Context const& ctx, std::int64_t n, wire format, double density)
      : layout_(n, 2),
        plan_(layout_.plan(1)),
        format_(format),
        density_(density),
        memory_(static_cast<std::int64_t>(
            detail::transfer_buffers::most_shared_bytes(layout_, format))),
        scratch_(static_cast<std::int64_t>(scratch_bytes(layout_))),
        gradient_(n),
        residual_(n),
        weights_(n),
        m_(layout_.max_shard_size()),
        v_(layout_.max_shard_size()),
        w_(layout_.max_shard_size()),
        age_(layout_.max_shard_size()),
        mask_(layout_.mask_words()) {
    std::minstd_rand random(1);
    std::bernoulli_distribution sent(density);
    std::vector<mask_word> mask(mask_.span().size());
    for (int p = 0; p < 2; ++p) {
      auto* const block = mask.data() + p * layout_.words_per_shard();
      for (std::int64_t i = 0; i < layout_.shard_size(p); ++i) {
        block[i / mask_word_bits] |= mask_word{sent(random)} << (i % mask_word_bits);
      }
    }
    std::vector<float> gradient(gradient_.span().size());
    for (auto& g : gradient) g = static_cast<float>(random()) * 0x1p-30F - 1;
    detail::count_into_plan(layout_, mask, plan_);
    detail::transfer_sizes const sizes(shards(), format, 0, 1, false);
    arena memory(memory_.span(), op);
    buffers_ = detail::transfer_buffers::shared(memory, sizes);

    runtime::finish(op, ctx);
    runtime::copy(op, mask_.data(), mask.data(), mask_.span().size_bytes());
    runtime::copy(op, gradient_.data(), gradient.data(), gradient_.span().size_bytes());
    auto const ranges = layout_.group_ranges(1);
    runtime::copy(op, ranges_.data(), ranges.data(), ranges.size_bytes());
    detail::step_state const state{.scalars = {0.9F, 0.95F, 1e-8F}};
    runtime::copy(op, state_.data(), &state, sizeof(state));
    runtime::run(op, ctx, detail::set_divisor{state_.data(), 1});
    runtime::run(op, ctx, detail::begin_step{state_.data(), 2});
    run(step_pass::accumulate, ctx);  // both ranks send the same
    runtime::finish(op, ctx);
    runtime::copy(op, buffers_.received.data(), buffers_.own.data(), buffers_.own.size());
  }

  void run(step_pass pass, Context ctx) {
    ctx.scratch = scratch_.span();
    arena scratch(ctx.scratch, op);
    auto const indexed = [&](detail::masked_shards some) {
      detail::mask_index<Context>::build(op, ctx, some, scratch);
      return some;
    };
    detail::received_messages const received{buffers_.own.data(), buffers_.received.data(), 1, 2,
                                             std::ssize(buffers_.own)};
    switch (pass) {
      case step_pass::accumulate:
        return pack_with_feedback(
            op, ctx, indexed(shards()),
            {.format = format_,
             .data = buffers_.others.data(),
             .own = 1,
             .apart = buffers_.own.data()},
            detail::error_feedback<float const*, detail::grow_older>{
                gradient_.data(), residual_.data(), 0, &state_.data()->coefficient, {age_.data()}});
      case step_pass::measure: {
        auto const own = indexed(shards()).only(1);
        detail::measure_job const job{state_.data(), format_, received, age_.data(),
                                      square_.data()};
        sum_and_measure(op, ctx, own, job, scratch);
        return;
      }
      case step_pass::update:
        return update<adams>(ctx, indexed(shards().only(1)), received, nullptr);
      case step_pass::update_adamw:
        return update<adamw>(ctx, indexed(shards().only(1)), received, v_.data());
      case step_pass::apply:  // the message to rank 0 stands for the one from there
        return unpack(
            op, ctx, indexed(shards()),
            {.format = format_, .data = buffers_.gathered.data(), .own = 1, .omit_own = true},
            detail::apply_to<float*>{weights_.data(), !keeps_weights()});
    }
  }

  //! Ages as they are in a training, 1 / density on average; update() sets them to 0.
  void grow_older() {
    std::vector<std::uint16_t> ages(age_.span().size());
    std::int64_t const oldest = std::lround(2 / density_) - 1;
    std::int64_t age = 0;
    for (auto& a : ages) a = static_cast<std::uint16_t>(age = age == oldest ? 1 : age + 1);
    runtime::copy(op, age_.data(), ages.data(), age_.span().size_bytes());
  }

  //! The least bytes that a pass moves. `line`: bytes that memory moves at a time.
  [[nodiscard]] double bytes_of(step_pass pass, double line) const {
    auto const n = static_cast<double>(layout_.size()), shard = n / 2;
    auto const mask = 1.0 / 8, message = density_ * detail::message_shape(format_, 1, 1).bits / 8;
    auto const touched = [&](double size) {
      return size * (1 - std::pow(1 - density_, line / size));
    };
    switch (pass) {
      case step_pass::accumulate:
        return n * (12 + mask + message) + shard * 4;  // ages
      case step_pass::measure:
        return shard * (mask + 2 * message + touched(2));
      case step_pass::update:  // two messages in, one out; ages, m and weights
        return shard *
               (mask + 3 * message + 2 * touched(2) + (keeps_weights() ? 6 : 4) * touched(4));
      case step_pass::update_adamw:  // and v
        return bytes_of(step_pass::update, line) + shard * 2 * touched(4);
      case step_pass::apply:
        return shard * (mask + message + 2 * touched(4));
    }
    return 0;
  }

 private:
  static constexpr detail::caller op = "benchmark";

  [[nodiscard]] static std::size_t scratch_bytes(layout const& layout) {
    return workspace_size()
        .add_bytes(detail::mask_index<Context>::bytes(layout, layout.shards()))
        .template add<double>(detail::window_count(layout.max_shard_size()))
        .bytes();
  }
  [[nodiscard]] detail::masked_shards shards() {
    return {&layout_, 0, plan_.counts, mask_.data(), nullptr, &state_.data()->skipped};
  }
  template <class Rule>
  void update(Context const& ctx, detail::masked_shards const& own,
              detail::received_messages const& received, float* v) {
    detail::update_job<float*> const job{
        .state = state_.data(),
        .ranges = ranges_.data(),
        .groups = groups_.data(),
        .own = {m_.data(), v, age_.data(), keeps_weights() ? w_.data() : nullptr},
        .weights = weights_.data() + layout_.begin(1)};
    auto* const message = buffers_.gathered.last(buffers_.own.size()).data();
    update_shard<Rule>(op, ctx, own, job, detail::encoded_values{received, format_, message});
  }
  [[nodiscard]] bool keeps_weights() const noexcept { return format_ != wire::float32; }
  layout layout_;
  send_plan plan_;
  wire format_;
  double density_;
  Array<std::byte> memory_, scratch_;
  detail::transfer_buffers buffers_;
  Array<float> gradient_, residual_, weights_, m_, v_, w_;
  Array<std::uint16_t> age_;
  Array<mask_word> mask_;
  Array<layout::group_range> ranges_{1};
  Array<group_arguments> groups_{1};
  Array<detail::step_state> state_{1};
  Array<double> square_{1};
};

//! Registers a benchmark for every pass, wire and density, which calls time(state, pass, wire,
//! density).
template <class Time>
bool register_passes(Time const& time) {
  constexpr char const* names[] = {"accumulate", "measure", "update", "update_adamw", "apply"};
  for (auto const format : {wire::float32, wire::float8, wire::float4}) {
    for (double const density : {1.0, 0.1, 0.04}) {
      for (int pass = 0; pass < std::ssize(names); ++pass) {
        auto const name = std::string(names[pass]) + "/" + std::string(wire_name(format)) + "/" +
                          std::to_string(std::lround(100 * density)) + "%";
        benchmark::RegisterBenchmark(name.c_str(),
                                     [=](benchmark::State& state) {
                                       time(state, static_cast<step_pass>(pass), format, density);
                                     })
            ->Unit(benchmark::kMillisecond)
            ->Iterations(15)
            ->UseManualTime();
      }
    }
  }
  return true;
}

}  // namespace scape::bench
