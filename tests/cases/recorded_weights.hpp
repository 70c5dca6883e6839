// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Every front end, topology and backend gives the weights and the saved state that 427423d gave.
//! Apart from one marked line, it uses only that commit's public API. The program
//! includes its make_hierarchy.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <barrier>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <memory>
#include <span>
#include <sstream>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include <scape/scape.hpp>

#include "support/backends.hpp"
#include "support/bucket_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/oldest_format.hpp"
#include "support/rank_data.hpp"
#include "support/sweep.hpp"

namespace scape::testing::recorded {

#if defined(__FMA__) || defined(__ARM_FEATURE_FMA)
inline constexpr bool has_fma = true;
#else
inline constexpr bool has_fma = false;
#endif

struct hashes {
  std::uint32_t weights = 0, state = 0;  //!< of all ranks
};
struct row {
  std::string_view run;
  hashes want;
};
// nvcc 12.4 cannot evaluate std::to_array of string views at compile time.
inline auto const table = std::to_array<row>({
#include "fixtures/427423d/weights.inc"
});

struct topology {
  int ranks, per_node;  //!< 0 per node: a flat job
};
inline constexpr auto topologies =
    std::to_array<topology>({{4, 0}, {4, 2}, {3, 0}, {1, 0}, {4, 4}, {4, 1}, {6, 3}});

enum class types : std::uint8_t { adamw_float, adams_float, adamw_bfloat16 };

//! What a run's results depend on, beside its topology and its buckets.
struct setting {
  std::string_view name;
  sparse_optimizer_options options = {.ramp_steps = 0, .max_norm = 0.25F};
  types type = types::adamw_float;
  int micro_batches = 1, nan_step = -1, flush_step = -1, block_length = 1;
  bool one_span = false;
};

inline std::vector<setting> settings() {
  constexpr float limit = 0.25F;
  auto const on = [&](wire format, double density = 0.1) {
    return sparse_optimizer_options{.density = density,
                                    .ramp_steps = 0,
                                    .max_norm = limit,
                                    .format = format,
                                    .master_weights = false};
  };
  auto master = on(wire::float32), narrow = on(wire::float4);
  master.master_weights = true;
  narrow.residual_format = wire::bfloat16;
  return {
      {.name = "clipped"},
      {.name = "unclipped", .options = {.ramp_steps = 0}},
      {.name = "unchecked", .options = {.ramp_steps = 0, .skip_nonfinite = false}},
      {.name = "warm-up", .options = {.ramp_steps = 6, .max_norm = limit}, .nan_step = 1},
      {.name = "lag 0", .options = {.ramp_steps = 2, .max_norm = limit, .lag = 0}, .nan_step = 3},
      {.name = "lag 2", .options = {.ramp_steps = 2, .max_norm = limit, .lag = 2}, .nan_step = 3},
      {.name = "float32 wire", .options = on(wire::float32)},
      {.name = "bfloat16 wire", .options = on(wire::bfloat16)},
      {.name = "float8 wire", .options = on(wire::float8, 0.01)},
      {.name = "dense", .options = on(wire::float32, 1), .nan_step = 2, .one_span = true},
      {.name = "bfloat16 residual", .options = narrow, .micro_batches = 2, .nan_step = 5},
      {.name = "micro-batches", .micro_batches = 3, .nan_step = 3},
      {.name = "flush", .flush_step = 5},
      {.name = "blocks", .block_length = 8},
      {.name = "AdamS", .type = types::adams_float, .nan_step = 3},
      {.name = "bfloat16 weights", .type = types::adamw_bfloat16},
      {.name = "master weights", .options = master, .type = types::adamw_bfloat16}};
}

//! Ways to take the same steps, which must not change a bit.
enum class front_end : std::uint8_t {
  flat,    //!< flat vectors; with buckets, the gradients come from the last to the first
  tables,  //!< tables of tensors, shuffled gradients, an offloaded residual and overlap_forward
  parts    //!< reduce() and update(), chunks, and a new optimizer that loads the state half-way
};
inline constexpr auto front_end_names = std::to_array({"flat", "tables", "parts"});

inline constexpr int steps = 8;
inline constexpr std::size_t unused = 5;  // a tensor without a gradient in odd steps

inline layout model(setting const& s, int ranks) {
  if (s.one_span) return {1501, ranks, {{"all", 0, 1501}}};
  std::vector<parameter_span> spans = {
      {.name = "embedding", .length = 640},
      {.name = "bias", .length = 33, .policy = span_policy::always, .group = 1},
      {.name = "empty", .length = 0},
      {.name = "frozen", .length = 47, .policy = span_policy::frozen},
      {.name = "odd", .length = 301, .density = 0.3},
      {.name = "unused", .length = 120},
      {.name = "scalar", .length = 1, .policy = span_policy::always, .group = 1},
      {.name = "head", .length = 515}};
  std::int64_t n = 0;
  for (auto& span : spans) n = (span.offset = n) + span.length;
  return {n, ranks, spans, {.block_length = s.block_length}};
}

template <class Context>
void wait_for(Context const& ctx) {
  if constexpr (requires { ctx.stream; }) (void)cudaStreamSynchronize(ctx.stream);
}

//! One rank's training. Only AdamW on floats has all front ends, which saves compile time.
template <class Backend, class Optimizer, class T, bool AllFrontEnds>
class training {
 public:
  training(setting const& s, int ranks, int rank, int buckets, front_end how)
      : setting_(s), options_(s.options), layout_(model(s, ranks)), rank_(rank), how_(how) {
    options_.buckets = buckets;
    options_.offload_residual = how == front_end::tables;
    options_.overlap_forward = how == front_end::tables && buckets > 0;
    options_.chunks = how == front_end::parts && buckets == 0 ? 2 : 0;
    tables_ = AllFrontEnds && how == front_end::tables;
    for (auto const& span : layout_.spans()) {  // a table's tensors lie in the opposite order
      auto const offset = tables_ ? layout_.size() - span.offset - span.length : span.offset;
      weights_.push_back(std::span(flat_weights_).subspan(at(offset), at(span.length)));
      gradients_.push_back(std::span(flat_gradient_).subspan(at(offset), at(span.length)));
      for (auto j = span.offset; auto& w : weights_.back())
        w = T(small_integer(99, 0, 0, j++, 64) / 64);
    }
  }

  template <class Ranks>
  hashes run(Ranks& ranks, std::barrier<>& threads) {
    typename Backend::place const place;
    std::unique_ptr<Optimizer> opt;
    auto const make = [&] {
      opt.reset();
      opt = std::make_unique<Optimizer>(ranks, layout_, options_, place.with({}));
      // Freeing pinned memory waits for all devices, so no rank may be in a collective meanwhile.
      if (Backend::cuda) threads.arrive_and_wait();
    };
    make();
    std::stringstream state;
    for (int t = 0; t < steps; ++t) {
      if (how_ == front_end::parts && t == steps / 2) {
        opt->save(state);
        make();
        opt->load(state);
      }
      step(*opt, t);
      opt->synchronize();
    }
    state = {};
    detail::internals::part_state(*opt).rates.restore({});  // 427423d saved no learning rates.
    opt->save(state);
    auto weights = scramble(at(opt->report().skipped_steps));
    for (auto const tensor : weights_)
      for (auto const w : tensor) weights = scramble(weights, bits_of(w));
    std::uint64_t saved = 0;
    for (auto const c : in_oldest_format(state.str()))
      saved = scramble(saved, static_cast<unsigned char>(c));
    hashes all;
    for (auto const one : gathered(opt->context(), ranks, std::array{weights, saved})) {
      all = {static_cast<std::uint32_t>(scramble(all.weights, one[0])),
             static_cast<std::uint32_t>(scramble(all.state, one[1]))};
    }
    return all;
  }

 private:
  static constexpr bool is_flat = !requires(Optimizer & opt) { opt.part(); };

  //! gather() takes a stream only for a hierarchy.
  template <class Ranks, class Value>
  static std::vector<Value> gathered(typename Backend::context const& ctx, Ranks& ranks,
                                     Value own) {
    if constexpr (is_flat) {
      typename Backend::template vector<Value> send(1, own), all(at(ranks.size()));
      std::vector<std::int64_t> const counts(all.size(), sizeof(Value));
      ranks
          .all_gather(ctx, std::as_bytes(std::span(send)), std::as_writable_bytes(std::span(all)),
                      counts)
          .wait(ctx);
      wait_for(ctx);
      return {all.begin(), all.end()};
    } else {
      return gather(ctx, ranks, own);
    }
  }

  static std::uint32_t bits_of(T x) { return std::bit_cast<std::uint32_t>(static_cast<float>(x)); }

  //! Has 24 random bits, so that the order of a sum shows, and depends on each bit of the weight.
  //! Rank 0 has a spike in every third step.
  [[nodiscard]] float gradient(int t, int micro_batch, std::size_t tensor, std::size_t j) const {
    if (tensor == unused && t % 2 == 1) return 0;
    if (t == setting_.nan_step && rank_ == layout_.shards() - 1 &&
        tensor + j + at(micro_batch) == 0)
      return std::numeric_limits<float>::quiet_NaN();
    auto const bits = scramble(scramble(at(t), at(micro_batch), at(rank_)), tensor, j,
                               bits_of(weights_[tensor][j]));
    auto const factor = (rank_ == 0 && t % 3 == 2 ? 64 : 1) << (j % 4);
    return static_cast<float>((static_cast<int>(bits >> 40) - (1 << 23)) * std::int64_t{factor}) *
           0x1p-31F;
  }
  //! Writes the sum of some micro-batches.
  void backward(int t, int first, int end) {
    for (std::size_t tensor = 0; tensor < gradients_.size(); ++tensor) {
      for (std::size_t j = 0; j < gradients_[tensor].size(); ++j) {
        float sum = 0;
        for (int m = first; m < end; ++m) sum += gradient(t, m, tensor, j);
        gradients_[tensor][j] = T(sum);
      }
    }
  }

  void step(Optimizer& opt, int t) {
    auto const lr = static_cast<float>(16 - t) / 1024;
    std::array<group_arguments, 2> const groups = {{{lr, 0.1F}, {2 * lr, 0}}};
    opt.set_arguments({.groups = std::span(groups).first(at(layout_.parameter_groups())),
                       .gradient_divisor = static_cast<float>(setting_.micro_batches),
                       .flush = t == setting_.flush_step});
    auto gradients = gradients_;
    if (tables_ && t % 2 == 1 && gradients.size() > unused) gradients[unused] = {};
    if (options_.buckets > 0) {
      add_gradients(opt, t, gradients);
      finish(opt);
    } else {
      backward(t, 0, setting_.micro_batches);
      whole_step(opt, gradients);
    }
  }

  void whole_step(Optimizer& opt, std::vector<std::span<T>> const& gradients) {
    if constexpr (AllFrontEnds) {
      if (tables_) return void(opt.step(weights_, gradients));
    }
    if constexpr (AllFrontEnds && is_flat) {
      if (how_ == front_end::parts) {
        opt.check(opt.context(), flat_weights_, flat_gradient_);
        opt.reduce(opt.context(), flat_gradient_);
        return void(opt.update(opt.context(), flat_weights_, flat_gradient_));
      }
    }
    opt.step(flat_weights_, flat_gradient_);
  }

  void add_gradients(Optimizer& opt, int t, std::vector<std::span<T>> const& gradients) {
    auto const order = how_ == front_end::flat ? buckets::backwards(layout_)
                                               : buckets::shuffled(layout_, steps * rank_ + t);
    for (int m = 0; m < setting_.micro_batches; ++m) {
      wait_for(opt.context());  // the readers of the last micro-batch
      backward(t, m, m + 1);
      for (auto const tensor : order) {
        opt.add_gradient(static_cast<std::int64_t>(tensor), gradients[tensor],
                         m + 1 == setting_.micro_batches);
      }
    }
  }

  void finish(Optimizer& opt) {
    if constexpr (AllFrontEnds) {
      if (tables_) return void(opt.finish_step(weights_));
    }
    if constexpr (AllFrontEnds && is_flat) {
      if (how_ == front_end::parts) {
        opt.reduce(opt.context());
        return void(opt.update(opt.context(), flat_weights_));
      }
    }
    opt.finish_step(flat_weights_);
  }

  setting setting_;
  sparse_optimizer_options options_;
  layout layout_;
  int rank_;
  front_end how_;
  bool tables_ = false;
  using memory = typename Backend::template vector<T>;
  memory flat_weights_ = memory(at(layout_.size())), flat_gradient_ = flat_weights_;
  std::vector<std::span<T>> weights_, gradients_;
};

template <class Rule, class Ranks>
struct optimizer_for {
  using type = owning_optimizer<Rule, Ranks>;
};
template <class Rule, class C>
struct optimizer_for<Rule, hierarchy<C>> {
  using type = owning_hierarchical_optimizer<Rule, C>;
};

template <class Backend, class Rule, class T, class Ranks>
hashes train(Ranks& ranks, std::barrier<>& threads, setting const& s, int buckets, front_end how) {
  constexpr bool all = std::is_same_v<Rule, adamw> && std::is_same_v<T, float>;
  using optimizer = typename optimizer_for<Rule, Ranks>::type;
  return training<Backend, optimizer, T, all>(s, ranks.size(), ranks.rank(), buckets, how)
      .run(ranks, threads);
}

//! Empty if the run gives what was recorded. Else it ends with the run's row for the table.
inline std::string difference(std::string const& run, front_end how, hashes got) {
  auto const found = std::ranges::find(table, run, &row::run);
  char const* what = "not recorded";
  if (found != table.end()) {
    if (found->want.weights == got.weights && found->want.state == got.state) return "";
    what = found->want.weights == got.weights ? "other saved state" : "other weights";
  }
  std::array<char, 200> text{};
  std::snprintf(text.data(), text.size(), "%s (%s): {\"%s\", {0x%08x, 0x%08x}},", what,
                front_end_names[at(how)], run.c_str(), got.weights, got.state);
  return text.data();
}

//! Trains the combinations for which wanted(number of the run, front end) holds, and calls
//! found(difference) for each on rank 0.
template <class Backend, class Wanted, class Found>
void compare(topology where, Wanted const& wanted, Found const& found) {
  std::barrier<> threads(where.ranks);
  auto const all_runs = [&](auto& ranks, std::string const& prefix) {
    auto picks = wanted;
    int number = 0;
    for (int const buckets : {4, 0, 1}) {
      for (auto const& s : settings()) {
        if (buckets > 0 ? s.options.lag == 0 : s.options.residual_format != wire::float32) continue;
        auto const run =
            prefix + ", " + std::to_string(buckets) + " buckets, " + std::string(s.name);
        for (auto const how : {front_end::flat, front_end::tables, front_end::parts}) {
          if (!picks(number, how)) continue;
          auto* train_as = train<Backend, adamw, float, std::remove_cvref_t<decltype(ranks)>>;
          if (s.type == types::adams_float) train_as = train<Backend, adams, float>;
          if (s.type == types::adamw_bfloat16) train_as = train<Backend, adamw, bfloat16>;
          auto const got = train_as(ranks, threads, s, buckets, how);
          if (ranks.rank() == 0) found(difference(run, how, got));
        }
        ++number;
      }
    }
  };
  Backend::ranks(where.ranks, [&](auto& job) {
    auto const leave = [](std::barrier<>* b) { b->arrive_and_drop(); };  // also if this rank throws
    std::unique_ptr<std::barrier<>, decltype(leave)> const member(&threads, leave);
    if (where.per_node == 0) return all_runs(job, "flat " + std::to_string(where.ranks));
    auto nodes = split(job, where.per_node);
    all_runs(nodes, std::to_string(nodes.nodes()) + "x" + std::to_string(where.per_node));
  });
}

TEST_CASE_TEMPLATE("weights and saved state are those of 427423d", Backend, COMMUNICATORS) {
  if (!has_fma) {
    MESSAGE("skipped: results are reproducible only with FMA");
    return;
  }
  bool const all = std::getenv("SCAPE_TEST_ALL_RECORDED") != nullptr;
  for (int turn = 0; auto const where : topologies) {
    ++turn;
    if (!Backend::has_ranks(where.ranks)) continue;
    auto const wanted = [all, turn, points = sweep()](int run, front_end how) mutable {
      if (all) return true;
      constexpr int stride = Backend::cuda ? 7 : 1;  // an emulated device is slow
      return (run + turn) % stride == 0 && (run + turn) % 3 == static_cast<int>(how) &&
             !points.skips();
    };
    compare<Backend>(where, wanted, [](std::string const& text) { CHECK(text == ""); });
  }
}

}  // namespace scape::testing::recorded
