// SPDX-License-Identifier: Apache-2.0
// A change of ranks on threads: losses at every collective, planned changes, refusals, and the
// checkpoints of survivors.
#include <scape/regroup.hpp>

#include <doctest/doctest.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <functional>
#include <memory>
#include <numeric>
#include <optional>
#include <sstream>
#include <string>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/mortal_communicator.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/sweep.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::regroups {
namespace {

using buckets::model_layout;
using delays::delayed;
using effect = fuse::effect;
using nodes = hierarchy<mortal_communicator>;

constexpr std::int64_t model_size = 3786;  // of model_layout()
constexpr sparse_optimizer_options plain = {.density = 0.2, .ramp_steps = 1, .max_norm = 30};

sparse_optimizer_options changed(std::function<void(sparse_optimizer_options&)> const& change) {
  auto o = plain;
  change(o);
  return o;
}
std::vector<sparse_optimizer_options> variants() {
  auto const in_buckets = changed([](auto& o) { o.buckets = 3; });
  return {plain,
          in_buckets,
          delayed(plain),
          delayed(in_buckets),
          changed([](auto& o) { o.max_norm = 0, o.lag = 2, o.chunks = 2; }),
          changed([](auto& o) { o.lag = 0; }),
          changed([](auto& o) { o.buckets = 2, o.residual_format = wire::bfloat16; }),
          changed([](auto& o) { o.density = 1, o.format = wire::float32; }),
          changed([](auto& o) { o.damping = 2; }),
          changed([](auto& o) { o.damping = 2, o.buckets = 3, o.delay = 1, o.ramp_steps = 0; })};
}

//! Runs f(member) on so many threads.
void members(int count, std::function<void(int)> const& f) {
  run_threads(count, [&](thread_communicator& comm) { f(comm.rank()); });
}

//! A member's communicators and trainer in one job. Destroying it is leaving that job.
template <class Ranks, class T = float>
struct seat {
  mortal_communicator all;
  std::optional<nodes> by_nodes;
  delays::trainer<thread_backend, Ranks, T> r;

  seat(mortal_job& job, int rank, fuse& own, sparse_optimizer_options const& o)
      : all(job.flat(rank, own)), r(ranks_in(job, rank, own), model_layout(job.size()), o) {}

  void abort() {
    all.abort("it has seen a failure");
    if (by_nodes) by_nodes->abort("it has seen a failure");
  }
  //! Returns whether all steps before `end` have returned.
  bool trains_until(std::int64_t end) {
    try {
      while (r.opt.calls() < end) r.step();
      r.deliver();
      r.opt.synchronize();
      return true;
    } catch (peer_error const&) {
      abort();
      return false;
    }
  }

 private:
  Ranks& ranks_in(mortal_job& job, int rank, fuse& own) {
    if constexpr (std::same_as<Ranks, nodes>) {
      return by_nodes.emplace(job.by_nodes(rank, own));
    } else {
      return all;
    }
  }
};
using flat_seat = seat<mortal_communicator>;

struct loss {
  int victim;
  int collective;  //!< counted from the start of the step or of the call
  effect how;
};

//! Three nodes of `width` ranks, of which one is lost from step `first` on. With effect::misses it
//! dies after the collective that its neighbour misses. Returns whether that collective came.
template <class Ranks, class T>
bool survives(sparse_optimizer_options const& o, int width, std::int64_t first, loss const& plan) {
  INFO("rank ", plan.victim, " at collective ", plan.collective, " from step ", first, ", effect ",
       static_cast<int>(plan.how));
  mortal_job three(3 * width, width), two(2 * width, width);
  int const lost_node = plan.victim / width;
  int const fused = plan.how == effect::misses ? (plan.victim + width) % (3 * width) : plan.victim;
  moments before(model_size), after(model_size);
  witness weights;
  std::atomic<bool> came = false;
  members(3 * width, [&](int member) {
    fuse own{.does = plan.how};
    auto last = std::make_unique<seat<Ranks, T>>(three, member, own, o);
    try {
      while (last->r.opt.calls() < first) last->r.step();
      if (member == fused) {
        last->r.opt.wait_for_masks();
        own.left = plan.collective;
      }
    } catch (peer_error const&) {  // NOLINT(bugprone-empty-catch): the next step tells it again
    }
    if (!detail::internals::part_state(last->r.opt).has_failed()) last->trains_until(first + 2);
    own.left = -1;
    if (own.has_blown) came = true;
    last->abort();
    if (member / width == lost_node) return;

    auto const reached = last->r.opt.calls();
    detail::halt("test", detail::internals::part_state(last->r.opt), last->r.opt.context());
    before.add(last->r.opt);
    seat<Ranks, T> next(two, member - (member / width > lost_node ? width : 0), own, o);
    auto const result = move_to(next.all, next.r, last->r);
    last.reset();
    CHECK(result.step == next.r.opt.calls());
    CHECK(result.step >= reached - 2);
    CHECK(result.step <= first + 2);
    if (result.step > 0) {
      std::vector<int> lost(at(width));
      std::iota(lost.begin(), lost.end(), lost_node * width);
      CHECK(result.lost == lost);
      after.add(next.r.opt);
    }
    weights.sees(0, next.r.read());
    weights.sees(1, {static_cast<float>(result.step)});
    CHECK(next.trains_until(result.step + 3));
    weights.sees(2, next.r.read());
  });
  if (weights[1][0] > 0) CHECK(after.continue_from(before));
  return came;
}

template <class Ranks, class T = float>
void survives_everywhere(sparse_optimizer_options const& o, int width, std::int64_t first) {
  sweep points;
  for (auto const how : {effect::dies_before, effect::dies_after, effect::misses}) {
    for (int const victim : {0, 2 * width - 1}) {
      int collective = 0;
      while (points.skips() || survives<Ranks, T>(o, width, first, {victim, collective, how}))
        ++collective;
      CHECK(collective >= 6);
    }
  }
}

TEST_CASE("survivors go on after a loss at each collective of two steps") {
  for (int i = 0; auto const& o : variants()) {
    INFO("variant ", i++);
    survives_everywhere<mortal_communicator>(o, 1, 3);
  }
}

TEST_CASE("survivors go on after a loss in the first steps, and with 16-bit weights") {
  survives_everywhere<mortal_communicator>(plain, 1, 0);
  survives_everywhere<mortal_communicator, bfloat16>(
      changed([](auto& o) { o.master_weights = true; }), 1, 3);
}

TEST_CASE("the other nodes go on after a loss at each collective of a hierarchy") {
  for (std::size_t const i : {0U, 3U, 9U}) survives_everywhere<nodes>(variants()[i], 2, 3);
}

//! Of four ranks the last is lost, and another one while the rest regroup.
bool survives_twice(sparse_optimizer_options const& o, loss const& plan) {
  INFO("rank ", plan.victim, " at collective ", plan.collective, ", effect ",
       static_cast<int>(plan.how));
  mortal_job four(4), three(3), two(2);
  int const fused = plan.how == effect::misses ? (plan.victim + 1) % 3 : plan.victim;
  moments before(model_size), after(model_size);
  witness weights;
  std::atomic<bool> came = false;
  members(4, [&](int member) {
    fuse own{.does = plan.how};
    auto last = std::make_unique<flat_seat>(four, member, own, o);
    REQUIRE(last->trains_until(3));
    last->all.all_gather({}, {}, {}, std::vector<std::int64_t>(4)).wait({});
    if (member == 3) return;
    before.add(last->r.opt);

    auto next = std::make_unique<flat_seat>(three, member, own, o);
    if (member == fused) own.left = plan.collective;
    try {
      move_to(next->all, next->r, last->r);
      last = std::move(next);
    } catch (peer_error const&) {
      last->r.set_weights(next->r.read());  // a trainer has one copy
      next.reset();
    }
    own.left = -1;
    if (own.has_blown) came = true;
    if (member == plan.victim) return;

    flat_seat final(two, member - (member > plan.victim ? 1 : 0), own, o);
    auto const result = move_to(final.all, final.r, last->r);
    CHECK(result.step == 3);
    CHECK((result.lost == std::vector{plan.victim} || result.lost == std::vector{plan.victim, 3}));
    after.add(final.r.opt);
    weights.sees(0, final.r.read());
    CHECK(final.trains_until(5));
    weights.sees(1, final.r.read());
  });
  auto const restarted = after.restarted_since(before);
  CHECK(restarted > 0);
  CHECK(restarted < model_size * 3 / 4);
  return came;
}

TEST_CASE("survivors go on after a loss at each collective of regroup") {
  sweep points;
  for (auto const how : {effect::dies_before, effect::dies_after, effect::misses}) {
    for (int const victim : {0, 2}) {
      int collective = 0;
      while (points.skips() || survives_twice(variants()[3], {victim, collective, how}))
        ++collective;
      CHECK(collective >= 15);
    }
  }
}

//! Members 0 to 2 train, 1 leaves, and then 3 and 4 join; they come first in the communicator.
//! `step(trainer)` takes one. Returns the final weights.
template <class Step>
std::vector<float> with_planned_changes(sparse_optimizer_options const& o, Step const& step) {
  mortal_job first(3), farewell(3), second(2), third(4);
  witness weights;
  members(5, [&](int member) {
    fuse own;
    std::unique_ptr<flat_seat> last;
    auto const train = [&](std::int64_t end) {
      while (last->r.opt.calls() < end) step(last->r);
    };
    if (member < 3) {
      last = std::make_unique<flat_seat>(first, member, own, o);
      train(4);
      auto all = farewell.flat(member, own);
      if (member == 1) {
        CHECK(regroup({}, all, nullptr, &last->r.opt, last->r.weights).step == 4);
        CHECK(rejects([&] { last->r.step(); }, {"moved to another optimizer"}));
        return;
      }
      auto next = std::make_unique<flat_seat>(second, member / 2, own, o);
      CHECK(move_to(all, next->r, last->r).lost.empty());
      last = std::move(next);
      train(8);
    }
    auto next =
        std::make_unique<flat_seat>(third, member < 3 ? 2 + member / 2 : member - 3, own, o);
    auto const result = last ? move_to(next->all, next->r, last->r)
                             : regroup({}, next->all, &next->r.opt, nullptr, next->r.weights);
    CHECK(result.step == 8);
    CHECK(result.lost.empty());
    CHECK((result.received_bytes > 4 * (model_size - 47)) == !last);  // all trained weights
    last = std::move(next);
    train(12);
    last->r.deliver();
    weights.sees(0, last->r.read());
  });
  return weights[0];
}

TEST_CASE("at density 1, an exit and newcomers leave AdamW's weights on the same global batches") {
  constexpr int samples = 12;
  auto const gradient_of = [](std::span<float const> where, int rank, int size, std::int64_t t) {
    std::vector<double> sum(where.size());
    for (int sample = rank; sample < samples; sample += size) {
      auto const term = delays::gradient_at(where, sample, t);
      for (std::size_t j = 0; j < sum.size(); ++j) sum[j] += double{term[j]} * size / samples;
    }
    return sum;
  };
  auto const l = model_layout(1);
  for (int const count : {0, 3}) {
    sparse_optimizer_options const o{
        .density = 1, .ramp_steps = 0, .epsilon = 1e-3F, .format = wire::float32, .buckets = count};
    auto const start = initial_weights(model_size);
    std::vector<double> w(start.begin(), start.end()), m(w.size()), v(w.size());
    double const beta1 = o.beta1, beta2 = o.beta2, lr = 1e-3F, decay = 0.125;
    for (int t = 0; t < 12; ++t) {
      auto const g = gradient_of(std::vector<float>(w.begin(), w.end()), 0, 1, t);
      for (std::size_t j = 0; j < w.size(); ++j) {
        m[j] = beta1 * m[j] + (1 - beta1) * g[j];
        v[j] = beta2 * v[j] + (1 - beta2) * g[j] * g[j];
        auto const root = std::sqrt(v[j] / (1 - std::pow(beta2, t + 1))) + double{o.epsilon};
        w[j] -= lr * (m[j] / (1 - std::pow(beta1, t + 1)) / root + decay * w[j]);
      }
    }
    auto const got = with_planned_changes(o, [&](auto& r) {
      auto const g =
          gradient_of(r.read(), r.opt.rank(), r.opt.parameters().shards(), r.opt.calls());
      std::ranges::transform(g, r.gradient.begin(), [](double x) { return static_cast<float>(x); });
      r.opt.set_arguments({.lr = 1e-3F, .weight_decay = 0.125F});
      r.enqueue();
    });
    double worst = 0;
    for (auto const& span : l.spans()) {
      if (span.policy == span_policy::frozen || span.density) continue;  // these are not dense
      for (auto j = at(span.offset); j < at(span.offset + span.length); ++j)
        worst = std::max(worst, std::abs(w[j] - double{got[j]}));
    }
    MESSAGE("largest difference from AdamW: ", worst);
    CHECK(worst < 1e-6);
  }
}

TEST_CASE("an exit and newcomers lose nothing, with any options") {
  for (auto const& o : variants()) with_planned_changes(o, [](auto& r) { r.step(); });
}

TEST_CASE("regrouping onto the same ranks changes no bit of the run") {
  for (auto const& o : variants()) {
    mortal_job calm(3), first(3), second(3);
    members(3, [&](int member) {
      fuse own;
      flat_seat undisturbed(calm, member, own, o), last(first, member, own, o);
      flat_seat next(second, member, own, o);
      for (int t = 0; t < 4; ++t) last.r.step();
      CHECK(move_to(next.all, next.r, last.r).step == 4);
      CHECK((undisturbed.trains_until(4) && undisturbed.trains_until(8) && next.trains_until(8)));
      CHECK(same_bits(next.r.read(), undisturbed.r.read()));
      CHECK(same_bits(next.r.opt.first_moment(), undisturbed.r.opt.first_moment()));
    });
  }
}

TEST_CASE("a survivor keeps its residual, a leaver's goes to a newcomer, and their mean stays") {
  mortal_job first(3), all(4), second(3);
  std::vector<std::vector<float>> residuals(3);
  members(4, [&](int member) {
    fuse own;
    std::optional<flat_seat> last, next;
    if (member < 3) {
      last.emplace(first, member, own, plain).trains_until(5);
      auto const residual = last->r.opt.residual();
      residuals[at(member)].assign(residual.begin(), residual.end());
    }
    if (member > 0) next.emplace(second, 3 - member, own, plain);
    auto comm = all.flat(member, own);
    auto& weights = last ? last->r.weights : next->r.weights;
    regroup({}, comm, next ? &next->r.opt : nullptr, last ? &last->r.opt : nullptr, weights);
    if (next) CHECK(std::ranges::equal(next->r.opt.residual(), residuals[at(member % 3)]));
  });
}

TEST_CASE("a flat job becomes a hierarchy, with a table of tensors and too little scratch memory") {
  mortal_job first(3), second(4, 2);
  moments before(model_size), after(model_size);
  witness weights;
  members(4, [&](int member) {
    fuse own;
    std::optional<flat_seat> last;
    seat<nodes> next(second, member, own, variants()[1]);
    if (member < 3) {
      last.emplace(first, member, own, plain).trains_until(4);
      before.add(last->r.opt);
      next.r.set_weights(last->r.read());
      weights.sees(0, last->r.read());
    }
    std::vector<std::span<float>> table;
    auto const& l = next.r.opt.parameters();
    for (std::size_t t = 0; t < l.spans().size(); ++t) {
      table.push_back(t == buckets::padding ? std::span<float>()
                                            : buckets::tensor_in(l, t, std::span(next.r.weights)));
    }
    regroup({}, next.all, &next.r.opt, last ? &last->r.opt : nullptr, table);
    after.add(next.r.opt);
    weights.sees(0, next.r.read());
    CHECK(next.trains_until(6));
  });
  CHECK(after.continue_from(before));
}

TEST_CASE("a newcomer that does not fit is refused by name, and the others go on") {
  using newcomer = std::function<void(mortal_communicator&, fuse&)>;
  auto const joins = []<class T>(T, layout const& l,
                                 sparse_optimizer_options const& o) -> newcomer {
    return [=](mortal_communicator& comm, fuse&) {
      delays::trainer<thread_backend, mortal_communicator, T> r(comm, l, o);
      regroup({}, comm, &r.opt, nullptr, r.weights);
    };
  };
  auto renamed = std::vector(model_layout(3).spans().size(), parameter_span{});
  std::ranges::copy(model_layout(3).spans(), renamed.begin());
  renamed[1].policy = span_policy::sparse;
  std::vector<std::pair<std::string, newcomer>> const cases = {
      {"density", joins(0.0F, model_layout(3), changed([](auto& o) { o.density = 0.5; }))},
      {"number of parameters", joins(0.0F, layout(100, 3), plain)},
      {"layout", joins(0.0F, layout(model_size, 3, renamed), plain)},
      {"element types", joins(bfloat16{}, model_layout(3), plain)},
      {"another run", [](mortal_communicator& comm, fuse& own) {
         mortal_job alone(1);
         flat_seat other(alone, 0, own, plain);
         other.trains_until(9);
         delays::trainer<thread_backend, mortal_communicator> r(comm, model_layout(3), plain);
         move_to(comm, r, other.r);
       }}};
  for (auto const& each : cases) {
    mortal_job calm(2), first(2), second(3);
    members(3, [&](int member) {
      fuse own;
      if (member == 2) {
        auto comm = second.flat(2, own);
        CHECK(rejects([&] { each.second(comm, own); }, {each.first, "rank 2"}));
        return;
      }
      flat_seat undisturbed(calm, member, own, plain), last(first, member, own, plain);
      flat_seat next(second, member, own, plain);
      last.trains_until(3);
      CHECK(rejects([&] { move_to(next.all, next.r, last.r); }, {each.first, "rank 2"}));
      CHECK((last.trains_until(6) && undisturbed.trains_until(6)));
      CHECK(same_bits(last.r.read(), undisturbed.r.read()));
    });
  }
}

TEST_CASE("regroup refuses a used optimizer, no state at all, and a state of another lag") {
  mortal_job one(1), two(1), three(1), four(1);
  fuse own;
  flat_seat used(one, 0, own, plain), last(two, 0, own, plain), fresh(three, 0, own, plain);
  flat_seat other(four, 0, own, changed([](auto& o) { o.lag = 2; }));
  used.trains_until(1);
  last.trains_until(2);
  CHECK(rejects([&] { move_to(used.all, used.r, last.r); }, {"has been used"}));
  CHECK(rejects([&] { regroup({}, fresh.all, &fresh.r.opt, nullptr, fresh.r.weights); },
                {"no rank has a last"}));
  CHECK(rejects([&] { regroup({}, last.all, nullptr, &last.r.opt, last.r.weights); },
                {"no rank has a next"}));
  CHECK(raises<checkpoint_error>([&] { move_to(other.all, other.r, last.r); }, {"lag"}));
  CHECK(last.trains_until(4));
}

TEST_CASE("a delay changes no bit of the step in which a newcomer's whole shard sends nothing") {
  witness weights;
  for (auto const& o : {variants()[1], delayed(variants()[1], 4)}) {
    mortal_job first(3), second(3);
    members(3, [&](int member) {
      fuse own;
      flat_seat last(first, member, own, o), next(second, member, own, o);
      last.trains_until(4);
      next.r.set_weights(last.r.read());
      regroup({}, next.all, &next.r.opt, member > 0 ? &last.r.opt : nullptr, next.r.weights);
      CHECK(next.trains_until(5));
      weights.sees(0, next.r.read());
    });
  }
}

TEST_CASE("a rank that wakes after the others have gone on joins as a newcomer") {
  mortal_job first(3), second(2), third(3);
  moments before(model_size), after(model_size);
  witness weights;
  members(3, [&](int member) {
    fuse own;
    auto last = std::make_unique<flat_seat>(first, member, own, plain);
    last->trains_until(3);
    if (member > 0) {
      auto next = std::make_unique<flat_seat>(second, member - 1, own, plain);
      move_to(next->all, next->r, last->r);
      last = std::move(next);
      last->trains_until(4);
      before.add(last->r.opt);
      weights.sees(0, last->r.read());
    }
    flat_seat next(third, member, own, plain);
    auto const result = move_to(next.all, next.r, last->r);
    CHECK((result.step == 4 && result.lost.empty()));
    after.add(next.r.opt);
    weights.sees(0, next.r.read());
  });
  CHECK(after.continue_from(before));
}

TEST_CASE("AdamW's first step on a lost shard is no longer than the learning rate") {
  rule_scalars c(0.9F, 0.999F, 1e-8F);
  c.correct(5000);
  auto const step_from = [&](float v) {
    float m = 0, w = 0;
    adamw::update(c, {.lr = 1}, 0.1F * 3, 1, m, v, w);
    return -w;
  };
  CHECK(step_from(0.0F) > 3);
  CHECK(step_from(-0.0F) > 0);
  CHECK(step_from(-0.0F) < 1);
}

// Checkpoints.

TEST_CASE("the states of survivors load, also beside one that has not noticed the failure") {
  for (auto const& o : variants()) {
    mortal_job first(3), second(2);
    moments before(model_size), after(model_size);
    std::vector<std::string> states(3);
    std::vector<float> weights;
    members(3, [&](int member) {
      fuse own;
      flat_seat last(first, member, own, o);
      for (int t = 0; t < 4; ++t) last.r.step();
      states[at(member)] = last.r.saved();
      last.all.all_gather({}, {}, {}, std::vector<std::int64_t>(3)).wait({});
      if (member == 1) return;
      if (member == 2) {
        CHECK(!last.trains_until(6));
        states[2] = last.r.saved();
        weights = last.r.read();
      }
      before.add(last.r.opt);
    });
    warning_log const log;
    members(2, [&](int member) {
      fuse own;
      flat_seat next(second, member, own, o);
      std::istringstream a(states[0]), b(states[2]), again(states[0]), c(states[1]);
      CHECK(rejects(
          [&] {
            next.r.opt.load(std::vector<std::istream*>{&again, &c, nullptr});
          },
          {"none is of a failed step"}));
      next.r.opt.load(std::vector<std::istream*>{&a, nullptr, &b});
      next.r.set_weights(weights);
      CHECK(next.r.opt.calls() == 4);
      after.add(next.r.opt);
      CHECK(next.trains_until(7));
    });
    CHECK(after.continue_from(before));
    REQUIRE(log.texts.size() == 2);
    CHECK(log.texts[0].find("of rank 1 are lost") != std::string::npos);
  }
}

template <class Ranks>
void check_folder(sparse_optimizer_options const& o, int width) {
  temporary_folder const folder;
  mortal_job first(3 * width, width);
  moments before(model_size), after(model_size);
  witness weights;
  members(3 * width, [&](int member) {
    fuse own;
    checkpoint_directory directory(folder.path);
    seat<Ranks> last(first, member, own, o);
    last.trains_until(2);
    directory.save(last.r.opt.context(), last.r.opt, last.r.weights);
    last.trains_until(5);
    last.all.all_gather({}, {}, {}, std::vector<std::int64_t>(at(3 * width))).wait({});
    if (member < width) return;
    weights.sees(0, last.r.read());
    auto const save = [&] { directory.save(last.r.opt.context(), last.r.opt, last.r.weights); };
    if (member % 2 == 0) {
      CHECK_THROWS_AS(save(), peer_error);
    } else {
      CHECK(!last.trains_until(7));
    }
    save();
    before.add(last.r.opt);
  });

  auto const restart = [&](std::int64_t last, auto const& then) {
    mortal_job job(2);
    members(2, [&](int member) {
      fuse own;
      checkpoint_directory directory(folder.path);
      flat_seat next(job, member, own, o);
      auto const loaded = directory.load(next.r.opt.context(), next.r.opt, next.r.weights, last);
      REQUIRE(loaded);
      then(*loaded, next, directory);
    });
  };
  warning_log const log;
  restart(checkpoint_directory::any_step, [&](auto const& loaded, flat_seat& next, auto&) {
    CHECK((loaded.set.step == 5 && std::ssize(loaded.lost) == width && loaded.lost[0] == 0));
    weights.sees(0, next.r.read());
    after.add(next.r.opt);
    CHECK(next.trains_until(7));
  });
  CHECK(after.continue_from(before));
  CHECK(log.texts.size() == 2);

  auto const file = std::filesystem::directory_iterator(folder.path / "interrupted")->path();
  std::filesystem::resize_file(file, std::filesystem::file_size(file) - 1);
  restart(checkpoint_directory::any_step,
          [&](auto const& loaded, flat_seat& next, auto& directory) {
            CHECK((loaded.set.step == 2 && loaded.lost.empty()));
            CHECK(loaded.passed_over.find("interrupted") != std::string::npos);
            for (int const step : {3, 4, 5, 6}) {  // The files stay until their step is replaced.
              CHECK(std::filesystem::exists(file));
              next.trains_until(step);
              directory.save(next.r.opt.context(), next.r.opt, next.r.weights);
            }
          });
  CHECK(std::filesystem::is_empty(folder.path / "interrupted"));
}

TEST_CASE("a folder continues from the files of survivors, or passes over them if one is corrupt") {
  check_folder<mortal_communicator>(plain, 1);
  check_folder<mortal_communicator>(variants()[3], 1);
  check_folder<nodes>(variants()[1], 2);
  check_folder<nodes>(variants()[9], 2);
}

TEST_CASE("survivors and a newcomer go on saving to the same folder") {
  temporary_folder const folder;
  mortal_job first(2), second(3);
  members(3, [&](int member) {
    fuse own;
    checkpoint_directory directory(folder.path);
    auto const save_at = [&](flat_seat& s, std::int64_t step) {
      s.trains_until(step);
      directory.save(s.r.opt.context(), s.r.opt, s.r.weights);
    };
    std::optional<flat_seat> last;
    if (member > 0) save_at(last.emplace(first, member - 1, own, plain), 2);
    flat_seat next(second, member, own, plain);
    if (last) next.r.set_weights(last->r.read());
    regroup({}, next.all, &next.r.opt, last ? &last->r.opt : nullptr, next.r.weights);
    for (int const step : {3, 4, 5}) save_at(next, step);
  });
  auto const sets = checkpoint_directory(folder.path).sets();
  REQUIRE(sets.size() == 2);
  CHECK((sets[0].step == 4 && sets[1].step == 5 && sets[1].ranks == 3));
}

}  // namespace
}  // namespace scape::testing::regroups
