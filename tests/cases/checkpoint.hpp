// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Saved optimizers: resuming, damaged and foreign files, on any backend with ranks.

#include <doctest/doctest.h>

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <ios>
#include <istream>
#include <limits>
#include <span>
#include <sstream>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include <scape/layout.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/published_adams.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/wire.hpp>

#include "support/backends.hpp"
#include "support/optimizer_rig.hpp"
#include "support/raises.hpp"
#include "support/rank_data.hpp"
#include "support/sweep.hpp"

namespace scape::testing {

//! Fewer on devices, whose emulator is slow.
template <class Backend>
std::vector<int> const lags = Backend::cuda ? std::vector{1} : std::vector{0, 1, 2, 3, 4};

//! These offsets in a saved state lie behind the magic, the version, rank, ranks and lag.
inline constexpr std::size_t step_at = 36, flags_at = step_at + 24;

inline bool is_of_failed_step(std::string const& saved) { return saved.at(flags_at) == 2; }

//! In the middle of a ramp.
inline sparse_optimizer_options checkpoint_options(int lag, wire format = wire::float4) {
  sparse_optimizer_options o;
  o.ramp_steps = 30;
  o.max_norm = 1;
  o.lag = lag;
  o.format = format;
  o.master_weights = false;  // With a float32 wire, the masks are then the last section.
  return o;
}

template <class Rig>
step_report train(Rig& r, int rank, int first, int last) {
  step_report report;
  for (int t = first; t < last; ++t) {
    report = r.step(normal_gradient(21, rank, t, std::ssize(r.weights)), {.weight_decay = 0.1F});
  }
  return report;
}

//! Some steps, save, as many again; and the same in a fresh object from what was saved.
template <class Backend, class Rule>
void check_resume(layout const& l, sparse_optimizer_options const& o) {
  constexpr int steps = Backend::cuda ? 6 : 20;  // an emulator is slow
  Backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<Backend, Rule> whole(comm, l, o), first(comm, l, o), second(comm, l, o);
    train(whole, comm.rank(), 0, steps);
    train(first, comm.rank(), 0, steps);
    auto const text = first.saved();
    CHECK(first.saved() == text);
    CHECK(first.state() == whole.state());
    train(second, comm.rank(), 100, 103);  // so that there is something to overwrite
    second.set_weights(first.current_weights());
    second.load(text);
    CHECK(second.state() == whole.state());
    CHECK(second.saved() == text);
    for (int t = steps; t < 2 * steps; ++t) {
      auto const report = train(whole, comm.rank(), t, t + 1);
      train(first, comm.rank(), t, t + 1);
      auto const resumed = train(second, comm.rank(), t, t + 1);
      CHECK(first.state() == whole.state());
      CHECK(second.state() == whole.state());
      CHECK(resumed.step == report.step);
      CHECK(resumed.gradient_norm == report.gradient_norm);
      CHECK(resumed.bytes.total() == report.bytes.total());
    }
    CHECK(second.saved() == whole.saved());
  });
}

TEST_CASE_TEMPLATE("saving and resuming equals the uninterrupted run, masks in flight included",
                   Backend, COMMUNICATORS) {
  sweep points;
  for (int const lag : lags<Backend>) {
    if (points.skips()) continue;
    check_resume<Backend, adams>({300, 3}, checkpoint_options(lag));
    check_resume<Backend, adamw>({300, 4, layout_options{.boundaries = {0, 10, 10, 200, 300}}},
                                 checkpoint_options(lag, wire::bfloat16));
    check_resume<Backend, adamw>({0, 2}, checkpoint_options(lag));
    check_resume<Backend, published_adams>({130, 2, layout_options{.alignment = 1}},
                                           checkpoint_options(lag, wire::float32));
  }
  auto dense = checkpoint_options(1, wire::float32);
  dense.density = 1;
  check_resume<Backend, adamw>({40, 2, layout_options{.alignment = 1}}, dense);
}

TEST_CASE_TEMPLATE("a state can be loaded while peers are still in the step before", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(300, 2);
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, checkpoint_options(1)),
        whole(comm, l, checkpoint_options(1));
    train(r, comm.rank(), 0, 3);
    auto const state = r.saved();
    auto const weights = r.current_weights();
    r.optimizer.synchronize(r.ctx);
    if (comm.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(50));
    typename Backend::template vector<float> const gradient(300, 1);
    r.optimizer.step(r.ctx, r.weights, gradient);  // on a stream it may not even have begun
    r.load(state);
    r.set_weights(weights);
    train(r, comm.rank(), 3, 6);
    train(whole, comm.rank(), 0, 6);
    CHECK(r.state() == whole.state());
  });
}

TEST_CASE_TEMPLATE("skipped steps are counted across a restart", Backend, COMMUNICATORS) {
  layout const l(50, 1);
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adams> a(comm, l, checkpoint_options(1)),
        b(comm, l, checkpoint_options(1));
    std::vector<float> const bad(50, std::numeric_limits<float>::infinity());
    a.step(bad);
    train(a, 0, 0, 3);
    a.step(bad);
    b.load(a.saved());
    CHECK(b.state().skipped == 2);
    CHECK(b.steps() == 3);
  });
}

TEST_CASE_TEMPLATE("scalars and densities may change at a restart", Backend, COMMUNICATORS) {
  layout const l(400, 2);
  sweep points;
  for (int const lag : {0, 1, 2, 4}) {
    if (points.skips()) continue;
    CAPTURE(lag);
    Backend::ranks(2, [&](auto& comm) {
      auto changed = checkpoint_options(lag);
      changed.density = 0.2;
      changed.ramp_steps = 0;
      changed.beta1 = 0.8F;
      changed.beta2 = 0.99F;
      optimizer_rig<Backend, adams> before(comm, l, checkpoint_options(lag)),
          after(comm, l, changed);
      train(before, comm.rank(), 0, 6);
      after.set_weights(before.current_weights());
      after.load(before.saved());
      auto const old_residual = before.state().residual, residual = after.state().residual;
      for (std::size_t i = 0; i < residual.size(); ++i) {  // gradients times 1 - beta1
        CHECK(residual[i] == doctest::Approx(2 * old_residual[i]));
      }
      for (int t = 6; t < 6 + lag; ++t) {  // masks that were on their way
        auto const old_report = train(before, comm.rank(), t, t + 1);
        auto const new_report = train(after, comm.rank(), t, t + 1);
        CHECK(new_report.density == old_report.density);
        CHECK(new_report.bytes.values == old_report.bytes.values);
      }
      CHECK(train(after, comm.rank(), 6 + lag, 7 + lag).density == 0.2);
    });
  }
}

TEST_CASE_TEMPLATE("the wire may change at a restart, and no weight is lost", Backend,
                   COMMUNICATORS) {
  layout const l(100, 2);
  for (auto const& change : {std::pair(wire::float32, wire::float4),
                             {wire::float4, wire::float32},
                             {wire::float4, wire::bfloat16},
                             {wire::bfloat16, wire::float8}}) {
    auto const old = change.first, now = change.second;
    if (Backend::cuda && (old == wire::bfloat16 || now == wire::bfloat16)) continue;  // slow there
    CAPTURE(wire_name(old));
    CAPTURE(wire_name(now));
    Backend::ranks(2, [&](auto& comm) {
      optimizer_rig<Backend, adamw> before(comm, l, checkpoint_options(1, old));
      train(before, comm.rank(), 0, 6);
      auto const file = before.saved();
      auto const weights = before.current_weights();
      // Without a learning rate, the ranks' weights become those of their owners.
      auto const owners = [&](wire format, bool master_weights) {
        auto o = checkpoint_options(1, format);
        o.density = 1;
        o.master_weights = master_weights;
        optimizer_rig<Backend, adamw> r(comm, l, o);
        r.set_weights(weights);
        r.load(file);
        for (int t = 0; t < 30; ++t) r.step(std::vector<float>(100), {.lr = 0});
        return r.current_weights();
      };
      auto const first = owners(old, false);
      CHECK(same_bits(first, weights) == (old == wire::float32));
      CHECK(same_bits(owners(now, true), first));
      // Only float32 has no place for what rounding left out.
      CHECK(same_bits(owners(now, false), now == wire::float32 ? weights : first));
    });
  }
}

TEST_CASE_TEMPLATE("a cut or altered file is refused and changes nothing", Backend, COMMUNICATORS) {
  layout const l(40, 2, layout_options{.alignment = 1});
  for (int const lag : {0, 1, 2}) {
    CAPTURE(lag);
    Backend::ranks(2, [&](auto& comm) {
      optimizer_rig<Backend, adamw> r(comm, l, checkpoint_options(lag)),
          undisturbed(comm, l, checkpoint_options(lag));
      train(r, comm.rank(), 0, 5);
      auto const good = r.saved();
      train(r, comm.rank(), 5, 8);
      train(undisturbed, comm.rank(), 0, 8);
      auto const state = r.state();
      bool cuts_refused = true, flips_refused = true, unchanged = true;
      sweep points;
      for (std::size_t i = 0; i < good.size(); i += Backend::cuda ? 7 : 1) {  // an emulator is slow
        if (points.skips()) continue;
        auto const cut = good.substr(0, i);
        cuts_refused = cuts_refused && raises<checkpoint_error>([&] { r.load(cut); }, {"load"});
        auto flipped = good;
        flipped[i] = static_cast<char>(flipped[i] ^ (1 << (i % 8)));
        flips_refused =
            flips_refused && raises<checkpoint_error>([&] { r.load(flipped); }, {"load"});
        unchanged = unchanged && r.state() == state;
      }
      CHECK(cuts_refused);
      CHECK(flips_refused);
      CHECK(unchanged);
      auto const here = "sparse_optimizer::load [rank " + std::to_string(comm.rank()) + " of 2]";
      CHECK(raises<checkpoint_error>([&] { r.load(""); }, {here, "ends early"}));
      CHECK(raises<checkpoint_error>([&] { r.load(std::string(2000, 'x')); },
                                     {"not a saved optimizer state"}));
      train(r, comm.rank(), 8, 12);
      train(undisturbed, comm.rank(), 8, 12);
      CHECK(r.state() == undisturbed.state());
      CHECK(r.saved() == undisturbed.saved());
    });
  }
}

TEST_CASE_TEMPLATE("neither a refused file nor a state without steps leaves a trace", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(4096, 2);
  auto o = exact_options(0.02);  // so few that masks travel as codes
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adamw> undisturbed(comm, l, o), r(comm, l, o);
    r.load(r.saved());
    for (int t = 0; t < 6; ++t) {
      if (t == 4) CHECK(raises<checkpoint_error>([&] { r.load("junk"); }, {"load"}));
      train(undisturbed, comm.rank(), t, t + 1);
      train(r, comm.rank(), t, t + 1);
    }
    CHECK(r.state() == undisturbed.state());

    auto const text = r.saved();
    auto const gradient = normal_gradient(21, comm.rank(), 6, 4096);
    for (auto* rig : {&undisturbed, &r}) {
      rig->step(gradient, {.gradient_divisor = 8});
      rig->load(text);
      rig->set_weights(initial_weights(4096));
    }
    undisturbed.step(gradient, {.gradient_divisor = 8});
    r.optimizer.step(r.ctx, r.weights,
                     typename Backend::template vector<float>(gradient.begin(), gradient.end()));
    CHECK(r.state() == undisturbed.state());
  });
}

TEST_CASE_TEMPLATE("a file of another layout, rank, size, rule or lag is refused by name", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(40, 2, layout_options{.alignment = 1});
  layout const moved_shards(40, 2, layout_options{.boundaries = {0, 19, 40}});
  std::vector<std::string> files(2);
  std::vector<optimizer_state> ends(2);
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, checkpoint_options(1));
    train(r, comm.rank(), 0, 3);
    files[at(comm.rank())] = r.saved();
    train(r, comm.rank(), 3, 6);
    ends[at(comm.rank())] = r.state();
  });
  Backend::ranks(2, [&](auto& comm) {
    auto const& own = files[at(comm.rank())];
    auto const& others = files[at(1 - comm.rank())];
    optimizer_rig<Backend, adams> same(comm, l, checkpoint_options(1)),
        moved(comm, moved_shards, checkpoint_options(1)), other_lag(comm, l, checkpoint_options(2)),
        synchronous(comm, l, checkpoint_options(0));  // with as many masks as lag 1
    optimizer_rig<Backend, adamw> other_rule(comm, l, checkpoint_options(1));
    auto const fresh = same.state();
    CHECK(raises<checkpoint_error>([&] { same.load(others); }, {"rank", "1", "0"}));
    CHECK(same.state() == fresh);
    CHECK(
        raises<checkpoint_error>([&] { moved.load(own); }, {"shards in the file begin elsewhere"}));
    CHECK(raises<checkpoint_error>([&] { other_rule.load(own); }, {"rule"}));
    CHECK(raises<checkpoint_error>([&] { other_lag.load(own); }, {"lag", "1", "2"}));
    CHECK(raises<checkpoint_error>([&] { synchronous.load(own); }, {"lag", "1", "0"}));
    same.load(own);
    train(same, comm.rank(), 3, 6);
    // The model's weights are not in the file; gradients that are given do not depend on them.
    CHECK(same_bits(same.state().residual, ends[at(comm.rank())].residual));
  });
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adams> alone(comm, {40, 1}, checkpoint_options(1));
    CHECK(raises<checkpoint_error>([&] { alone.load(files[0]); }, {"number of ranks", "2", "1"}));
  });
}

TEST_CASE_TEMPLATE(
    "several states may follow each other in one stream, and a failing stream is reported", Backend,
    COMMUNICATORS) {
  layout const l(50, 1);
  Backend::ranks(1, [&](auto& comm) {
    auto const o = checkpoint_options(1);
    optimizer_rig<Backend, adams> a(comm, l, o), b(comm, l, o), c(comm, l, o);
    train(a, 0, 0, 3);
    train(b, 0, 10, 15);
    std::stringstream stream;
    a.optimizer.save(a.ctx, stream);
    b.optimizer.save(b.ctx, stream);
    c.optimizer.load(c.ctx, stream);
    CHECK(c.steps() == 3);
    c.optimizer.load(c.ctx, stream);
    CHECK(c.steps() == 5);
    CHECK(same_bits(c.state().residual, b.state().residual));
    CHECK(raises<checkpoint_error>([&] { c.optimizer.load(c.ctx, stream); }, {"ends early"}));

    std::ostringstream broken;
    broken.setstate(std::ios::badbit);
    CHECK(raises<checkpoint_error>([&] { a.optimizer.save(a.ctx, broken); },
                                   {"sparse_optimizer::save [rank 0 of 1]", "writing failed"}));
  });
}

TEST_CASE_TEMPLATE("ranks restored at different steps find out before anything is changed", Backend,
                   COMMUNICATORS) {
  layout const l(200, 3);
  Backend::ranks(3, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, l, checkpoint_options(1));
    train(r, comm.rank(), 0, 4);
    auto const early = r.saved();
    auto const weights = r.current_weights();
    train(r, comm.rank(), 4, 5);
    auto const late = r.saved();
    r.load(comm.rank() == 1 ? late : early);
    auto const before = r.state();
    CHECK(rejects([&] { train(r, comm.rank(), 5, 6); }, {"the step", "differ", "4", "5"}));
    CHECK(r.state() == before);
    r.load(early);
    r.set_weights(weights);
    train(r, comm.rank(), 4, 5);
    CHECK(r.saved() == late);
  });
}

TEST_CASE_TEMPLATE("failure: a step that failed half-way is saved, but not continued", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(200, 2);
  auto const everything = [&](auto& comm) {
    auto o = checkpoint_options(1);
    o.skip_nonfinite = false;  // so that the mask is the first to fail
    optimizer_rig<Backend, adams> r(comm, l, o);
    train(r, comm.rank(), 0, 3);
    auto const text = r.saved();
    if (comm.rank() == 1) {
      comm.abort("as the test wants it");
      return;
    }
    CHECK_THROWS_AS(train(r, 0, 3, 4), error);
    auto const refuses = [](auto const& call) {  // a stream fails behind the step
      return raises<error>(call, {Backend::cuda ? "" : "failed half-way"});
    };
    CHECK(refuses([&] { train(r, 0, 4, 5); }));
    CHECK(refuses([&] { r.optimizer.synchronize(r.ctx), train(r, 0, 4, 5); }));
    CHECK(is_of_failed_step(r.saved()));
    CHECK_NOTHROW(r.load(text));
    if (!Backend::cuda) CHECK(r.saved() == text);  // which asks the communicator there
  };
  try {
    Backend::ranks(2, everything, std::chrono::seconds(2));
  } catch (peer_error const&) {  // the group's end, where the group throws it
  }
}

//! The state of all ranks as one: what must not change with their number.
struct whole_state {
  std::vector<float> weights, m, v;
  std::vector<std::uint16_t> age;
  std::vector<double> residual;  //!< 12 times the mean over the ranks
  std::int64_t steps = 0;

  explicit whole_state(std::vector<optimizer_state> const& ranks)
      : weights(ranks[0].weights), residual(weights.size()), steps(ranks[0].steps) {
    for (auto const& r : ranks) {
      m.insert(m.end(), r.m.begin(), r.m.end());
      v.insert(v.end(), r.v.begin(), r.v.end());
      age.insert(age.end(), r.age.begin(), r.age.end());
      auto const share = 12.0 / static_cast<double>(ranks.size());
      for (std::size_t j = 0; j < residual.size(); ++j)
        residual[j] += share * double{r.residual[j]};
    }
  }
  friend bool operator==(whole_state const& a, whole_state const& b) {
    return same_bits(a.weights, b.weights) && same_bits(a.m, b.m) && same_bits(a.v, b.v) &&
           a.age == b.age && a.residual == b.residual && a.steps == b.steps;
  }
};

template <class Rig>
void train_exactly(Rig& r, int rank, int first, int last) {
  for (int t = first; t < last; ++t) {
    r.step(integer_gradient(3, rank, t, std::ssize(r.weights)));
  }
}

//! After 6 steps with exact sums, by rank.
struct earlier_run {
  std::vector<std::string> files;
  std::vector<optimizer_state> states;
  std::vector<optimizer_state> later;  //!< when the masks that were in flight are used up
};
template <class Backend, class Rule>
earlier_run trained(layout const& l, sparse_optimizer_options const& o) {
  auto const ranks = at(l.shards());
  earlier_run run{std::vector<std::string>(ranks), std::vector<optimizer_state>(ranks),
                  std::vector<optimizer_state>(ranks)};
  Backend::ranks(l.shards(), [&](auto& comm) {
    optimizer_rig<Backend, Rule> r(comm, l, o);
    train_exactly(r, comm.rank(), 0, 6);
    run.files[at(comm.rank())] = r.saved();
    run.states[at(comm.rank())] = r.state();
    train_exactly(r, comm.rank(), 6, 6 + o.lag);
    run.later[at(comm.rank())] = r.state();
  });
  return run;
}

//! Loads all of an earlier run's files.
template <class Rig>
void load_all(Rig& r, std::vector<std::string> const& files) {
  std::vector<std::istringstream> streams;
  std::vector<std::istream*> pointers;
  for (auto const& text : files) streams.emplace_back(text);
  for (auto& stream : streams) pointers.push_back(&stream);
  r.optimizer.load(r.ctx, std::span<std::istream* const>(pointers));
}

template <class Backend, class Rule>
void check_reshard(layout const& before, std::vector<layout> const& after, int lag) {
  if (!Backend::has_ranks(before.shards())) return;
  auto o = exact_options(0.1);
  o.lag = lag;
  auto const old = trained<Backend, Rule>(before, o);
  for (auto const& l : after) {
    CAPTURE(l.shards());
    if (!Backend::has_ranks(l.shards())) continue;
    std::vector<optimizer_state> loaded(at(l.shards())), later(loaded), last(loaded);
    Backend::ranks(l.shards(), [&](auto& comm) {
      auto const rank = at(comm.rank());
      optimizer_rig<Backend, Rule> r(comm, l, o);
      r.set_weights(old.states[0].weights);
      load_all(r, old.files);
      loaded[rank] = r.state();
      auto const text = r.saved();
      train_exactly(r, comm.rank(), 6, 6 + lag);
      later[rank] = r.state();
      train_exactly(r, comm.rank(), 6 + lag, 12);
      last[rank] = r.state();
      r.set_weights(old.states[0].weights);
      r.load(text);
      train_exactly(r, comm.rank(), 6, 12);
      CHECK(r.state() == last[rank]);
    });
    CHECK(whole_state(loaded) == whole_state(old.states));
    CHECK(whole_state(later).age == whole_state(old.later).age);  // the same masks were used
    for (auto const& state : last) CHECK(same_bits(state.weights, last[0].weights));
  }
}

TEST_CASE_TEMPLATE(
    "another number of ranks or other shards keep moments, ages, masks and the mean of what is "
    "unsent",
    Backend, COMMUNICATORS) {
  layout_options const tight{.alignment = 1};
  sweep points;
  for (int const lag : lags<Backend>) {
    if (points.skips()) continue;
    check_reshard<Backend, adamw>(
        {300, 4, tight},
        {{300, 3, tight}, {300, 6, tight}, {300, 1}, {300, 4}, {300, 2, layout_options{}}}, lag);
    check_reshard<Backend, adams>(
        {130, 2, layout_options{.boundaries = {0, 0, 130}}},
        {{130, 3, layout_options{.boundaries = {0, 70, 70, 130}}}, {130, 1}, {130, 4}}, lag);
    check_reshard<Backend, adams>({0, 2}, {{0, 1}, {0, 3}}, lag);
  }
}

TEST_CASE_TEMPLATE("sets of files that do not belong together are refused", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  layout const l(60, 2, layout_options{.alignment = 1});
  auto o = exact_options(0.1);
  auto const files = trained<Backend, adamw>(l, o).files;
  auto const rule = trained<Backend, adams>(l, o).files;
  auto const shards = trained<Backend, adamw>({60, 2}, o).files;
  auto const alone = trained<Backend, adamw>({60, 1}, o).files;
  o.lag = 2;
  auto const lag = trained<Backend, adamw>(l, o).files;
  o.lag = 1;
  auto later = files;
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adamw> r(comm, l, o);
    train_exactly(r, comm.rank(), 0, 1);
    if (comm.rank() == 1) later[1] = r.saved();
  });
  Backend::ranks(1, [&](auto& comm) {
    optimizer_rig<Backend, adamw> r(comm, {60, 1}, o), longer(comm, {61, 1}, o);
    auto const before = r.state();
    auto const refused = [&](auto& to, std::vector<std::string> const& texts,
                             std::string_view part) {
      return raises<checkpoint_error>([&] { load_all(to, texts); }, {part});
    };
    CHECK(refused(r, {}, "no files"));
    CHECK(rejects([&] { r.optimizer.load(r.ctx, std::vector<std::istream*>(2)); }, {"null"}));
    CHECK(refused(r, {files[0]}, "number of ranks in the file is 2, expected 1"));
    CHECK(refused(r, {files[1], files[0]}, "the rank in the file is 1, expected 0"));
    CHECK(refused(r, {files[0], rule[1]}, "rule"));
    CHECK(refused(r, {files[0], lag[1]}, "the lag in the file is 2, expected 1"));
    CHECK(refused(r, {files[0], shards[1]}, "different shards"));
    CHECK(refused(r, later, "the step in the file is 1, expected 6"));
    CHECK(refused(longer, alone, "'parameters' of 60 elements, expected 'parameters' of 61"));
    bool all = true;
    sweep points;
    for (std::size_t i = 0; i < files[1].size(); i += 3) {
      if (points.skips()) continue;
      auto flipped = files[1];
      flipped[i] = static_cast<char>(flipped[i] ^ (1 << (i % 8)));
      all = all && refused(r, {files[0], flipped}, "load");
      all = all && refused(r, {files[0], files[1].substr(0, i)}, "load");
    }
    for (auto i = files[0].size() / 2; i < files[0].size();
         ++i) {  // masks beyond a shard's end too
      if (points.skips()) continue;
      auto flipped = files[0];
      flipped[i] = static_cast<char>(~flipped[i]);
      all = all && refused(r, {flipped, files[1]}, "load");
    }
    CHECK(all);
    CHECK(r.state() == before);
    load_all(r, files);
    CHECK(r.steps() == 6);
  });
}

TEST_CASE_TEMPLATE("dense training goes on as it was with another number of ranks", Backend,
                   COMMUNICATORS) {
  if (!Backend::has_ranks(3)) return;
  auto o = exact_options(1);
  o.format = wire::float32;
  std::vector<std::string> files(3);
  std::vector<float> weights, want;
  auto const train_alike = [](auto& r, int first, int last) { train_exactly(r, 0, first, last); };
  Backend::ranks(3, [&](auto& comm) {
    optimizer_rig<Backend, adamw> r(comm, {200, 3}, o);
    train_alike(r, 0, 4);
    files[at(comm.rank())] = r.saved();
    if (comm.rank() == 0) weights = r.current_weights();
    train_alike(r, 4, 8);
    if (comm.rank() == 0) want = r.current_weights();
  });
  Backend::ranks(2, [&](auto& comm) {  // the mean of equal gradients is the same
    optimizer_rig<Backend, adamw> r(comm, {200, 2, layout_options{.boundaries = {0, 7, 200}}}, o);
    r.set_weights(weights);
    load_all(r, files);
    train_alike(r, 4, 8);
    auto const got = r.current_weights();
    double worst = 0;
    for (std::size_t j = 0; j < 200; ++j) {
      CHECK(detail::is_finite(got[j]));
      worst = std::max(worst, std::abs(double{got[j]} - double{want[j]}));
    }
    CHECK(worst < 1e-6);  // a third and a half are rounded differently
  });
}

TEST_CASE_TEMPLATE("a run saved before its first lagged mask resumes", Backend, COMMUNICATORS) {
  for (int const lag : {1, 2, 3}) {
    auto o = checkpoint_options(lag);
    o.ramp_steps = 0;
    layout const l(130, 2, layout_options{.alignment = 1});
    Backend::ranks(2, [&](auto& comm) {
      optimizer_rig<Backend, adams> whole(comm, l, o), resumed(comm, l, o);
      auto const fresh = whole.saved();
      for (int saved = 0; saved <= lag; ++saved) {
        CAPTURE(saved);
        whole.load(fresh);
        train(whole, comm.rank(), 0, saved);
        resumed.set_weights(whole.current_weights());
        resumed.load(whole.saved());
        for (int t = saved; t < saved + lag + 2; ++t) {
          auto const want = train(whole, comm.rank(), t, t + 1);
          CHECK(train(resumed, comm.rank(), t, t + 1).density == want.density);
          CHECK(resumed.state() == whole.state());
        }
      }
    });
  }
}

TEST_CASE_TEMPLATE(
    "a state belongs to tensors by name; densities and policies may change at a restart", Backend,
    COMMUNICATORS) {
  if (!Backend::has_ranks(2)) return;
  auto const model = [](std::vector<parameter_span> spans, layout_options const& options = {}) {
    std::int64_t n = 0;
    for (auto& span : spans) n = (span.offset = n) + span.length;
    return layout(n, 2, std::move(spans), options);
  };
  auto const o = checkpoint_options(2);
  auto const saved = model({{.name = "a", .length = 30}, {.name = "b", .length = 70}});
  auto const changed = model({{.name = "a", .length = 30, .policy = span_policy::frozen},
                              {.name = "b", .length = 70, .density = 0.5}},
                             {.scope = topk_scope::tensor});
  Backend::ranks(2, [&](auto& comm) {
    optimizer_rig<Backend, adams> r(comm, saved, o);
    train(r, comm.rank(), 0, 6);
    auto const file = r.saved();
    auto const refused = [&](layout const& l, std::string_view what) {
      optimizer_rig<Backend, adams> other(comm, l, o);
      auto const fresh = other.state();
      return raises<checkpoint_error>([&] { other.load(file); }, {what}) && other.state() == fresh;
    };
    CHECK(refused(model({{.name = "b", .length = 70}, {.name = "a", .length = 30}}),
                  "tensor 0 in the file is 'a' of 30 elements, expected 'b' of 70 elements"));
    CHECK(refused(model({{.name = "a", .length = 30}, {.name = "c", .length = 70}}),
                  "tensor 1 in the file is 'b' of 70 elements, expected 'c' of 70 elements"));
    CHECK(refused(model({{.name = "a", .length = 31}, {.name = "b", .length = 69}}),
                  "expected 'a' of 31 elements"));
    CHECK(refused(model({{.name = "a", .length = 30}}), "tensor 1 in the file is 'b'"));
    CHECK(refused(model({{.name = "a", .length = 30}, {.name = "b", .length = 70}, {.name = "c"}}),
                  "tensor 2 in the file is missing, expected 'c'"));

    optimizer_rig<Backend, adams> frozen(comm, changed, o);
    frozen.set_weights(r.current_weights());
    frozen.load(file);
    auto const before = frozen.state();
    CHECK(same_bits(before.m, r.state().m));
    CHECK(same_bits(before.residual, r.state().residual));
    for (int t = 6; t < 10; ++t) {  // two masks were under way, with bits of both tensors
      auto gradient = normal_gradient(21, comm.rank(), t, 100);
      std::fill_n(gradient.begin(), 30, 0.0F);
      frozen.step(gradient);
    }
    auto const after = frozen.state();
    CHECK(std::equal(after.weights.begin(), after.weights.begin() + 30, before.weights.begin()));
    CHECK_FALSE(same_bits(after.weights, before.weights));
  });
}

}  // namespace scape::testing
