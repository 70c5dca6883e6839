// SPDX-License-Identifier: Apache-2.0

//! @file
//! Checkpoints that the releases wrote (fixtures/README.md) load whole, and training continues.

#include <doctest/doctest.h>

#include <cstring>
#include <numeric>
#include <optional>
#include <sstream>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>

#include "support/bucket_rig.hpp"
#include "support/oldest_format.hpp"
#include "support/raises.hpp"
#include "support/released_checkpoint.hpp"
#include "support/sweep.hpp"

namespace scape::testing::released {
namespace {

void write(fs::path const& file, std::string const& content) {
  fs::remove(file);
  std::ofstream(file, std::ios::binary) << content;
}
template <class T>
bool bitwise_equal(T const& a, T const& b) {
  return std::ranges::equal(std::as_bytes(std::span(&a, 1)), std::as_bytes(std::span(&b, 1)));
}

double mean_at(std::span<row const> rows, std::size_t j) {
  double sum = 0;
  for (auto const& r : rows) sum += double{r[j]};
  return sum / static_cast<double>(rows.size());
}

//! Over the same steps of a training that today's rule has run from the start.
template <class Rule>
float largest_change_without_load(fixture const& f, int ranks) {
  report got{};
  on_fixture<Rule>(ranks, f, [&](auto& t) {
    for (int call = 0; call < f.calls + later_steps; ++call) {
      auto const before = t.weights;
      t.step();
      if (t.rank() == 0 && call >= f.calls) got.observe_step(before, t.weights);
    }
  });
  return std::ranges::max(got.largest_change);
}

//! The masks that were in flight are used in their order, and no weight jumps.
void check_continuation(fixture const& f, report const& got, float usual_change) {
  for (std::size_t i = 0; std::cmp_less(i, f.lag); ++i) {
    CHECK(std::ranges::equal(std::span(got.later_ages[i]).first(fixtures::trained),
                             std::span(f.want.later_ages[i]).first(fixtures::trained)));
  }
  auto const progress = [](report const& r) {
    return std::reduce(r.final_weights.begin(), r.final_weights.end()) -
           std::reduce(r.weights.begin(), r.weights.end());
  };
  CHECK(std::ranges::max(got.largest_change) < 1.5F * usual_change);
  // c2d1980's first moment is on the scale of a sum, which adamw takes for noise until it decays.
  CHECK(progress(got) > (f.is("c2d1980/adamw-lag") ? 0.35F : 0.5F) * progress(f.want));
}

template <class Rule>
void check_load(fixture const& f, int ranks, bool from_folder) {
  INFO(std::string(f.name), " on ", ranks, " ranks, from the folder: ", from_folder);
  report got{};
  std::vector<row> residuals(static_cast<std::size_t>(ranks));
  on_fixture<Rule>(ranks, f, [&](auto& t) {
    if (from_folder) {
      CHECK(t.load().value().passed_over.empty());
    } else {
      t.load_streams(f.streams);
    }
    CHECK(bitwise_equal(t.weights, f.want.weights));
    CHECK(t.opt.calls() == f.calls);
    CHECK(t.opt.report(t.ctx).skipped_steps == f.skipped());
    t.put(t.opt.first_moment(), got.first_moment);
    t.put(t.opt.second_moment(), got.second_moment);
    t.put(t.opt.ages(), got.ages);
    std::ranges::copy(t.opt.residual(), residuals[t.rank()].begin());
    // This covers the quantization error of the weights, which has no accessor.
    if (f.is("ea9d5b1") && ranks == savers)
      CHECK((in_oldest_format(t.saved()) == f.streams[t.rank()]));
    if (t.rank() == 0) got.weights = t.weights;
    for (std::size_t i = 0; i < later_steps; ++i) {
      auto const before = t.weights;
      t.step();
      if (i < got.later_ages.size()) t.put(t.opt.ages(), got.later_ages[i]);
      if (t.rank() == 0) got.observe_step(before, t.weights);
    }
  });
  CHECK(bitwise_equal(got.first_moment, f.want.first_moment));
  CHECK(bitwise_equal(got.second_moment, f.want.second_moment));
  CHECK(bitwise_equal(got.ages, f.want.ages));
  if (ranks == savers) CHECK(std::ranges::equal(residuals, f.want.residuals, bitwise_equal<row>));
  for (std::size_t j = 0; j < n; ++j) {
    CHECK(std::abs(mean_at(residuals, j) - mean_at(f.want.residuals, j)) < 1e-6);
  }
  // Fewer ranks average less noise away than the saved second moment expects.
  auto const noise = std::sqrt(savers / static_cast<float>(std::min(ranks, savers)));
  check_continuation(f, got,
                     noise * std::max(std::ranges::max(f.want.largest_change),
                                      largest_change_without_load<Rule>(f, ranks)));
}

template <class Rule>
void check_fixture(recipe const& r) {
  fixture const f(r);
  sweep points;
  for (int const ranks : {3, 1, 2, 4}) {
    if (points.skips()) continue;
    check_load<Rule>(f, ranks, false);
    if (!f.is("cuda")) check_load<Rule>(f, ranks, true);
  }
}

TEST_CASE("released checkpoints load into balanced shards") {
  for (auto const& r : {recipe{"c2d1980/adamw-lag1", 1, 61}, recipe{"ea9d5b1/adamw-lag2", 2, 31}}) {
    fixture const f(r);
    auto const equal = make_layout(savers);
    layout const balanced(n, savers, {equal.spans().begin(), equal.spans().end()},
                          {.alignment = 8, .balance = 0.1});
    REQUIRE(balanced.shard_size(0) != balanced.shard_size(1));
    REQUIRE(balanced.begin(1) != equal.begin(1));
    report got{};
    run_threads(savers, [&](thread_communicator& comm) {
      trainer<adamw> t{comm, f, balanced};
      CHECK(t.load().value().passed_over.empty());
      CHECK(bitwise_equal(t.weights, f.want.weights));
      CHECK(std::ranges::equal(t.opt.residual(), f.want.residuals[t.rank()]));
      t.put(t.opt.first_moment(), got.first_moment);
      t.put(t.opt.second_moment(), got.second_moment);
      t.put(t.opt.ages(), got.ages);
      t.step();
      t.put(t.opt.ages(), got.later_ages[0]);
    });
    CHECK(bitwise_equal(got.first_moment, f.want.first_moment));
    CHECK(bitwise_equal(got.second_moment, f.want.second_moment));
    CHECK(bitwise_equal(got.ages, f.want.ages));
    CHECK(std::ranges::equal(std::span(got.later_ages[0]).first(fixtures::trained),
                             std::span(f.want.later_ages[0]).first(fixtures::trained)));
  }
}

constexpr recipe format2_adamw{"c2d1980/adamw-lag1", 1, 61};
constexpr checkpoint_set format2_set{.step = 59, .ranks = savers};
constexpr recipe format2_master{"c2d1980/cuda-adamw-master", 1, 30};

TEST_CASE("checkpoints of c2d1980 load whole on any number of ranks") {
  check_fixture<adams>({"c2d1980/adams-lag0", 0, 30});
  check_fixture<adams>({"c2d1980/adams-lag2", 2, 6});
  check_fixture<adams>({"c2d1980/adams-lag3-early", 3, 2});
  check_fixture<adamw>(format2_adamw);
  check_fixture<adamw>({"c2d1980/adamw-lag3", 3, 31});
  check_fixture<adamw>({"c2d1980/cuda-adamw-lag2", 2, 7});
  for (int const lag : {0, 2}) {
    check_fixture<adams>({"c2d1980/dense-adams", lag, 30});
    check_fixture<adamw>({"c2d1980/dense-adamw", lag, 30});
  }
}

TEST_CASE("checkpoints of ea9d5b1 load whole on any number of ranks") {
  check_fixture<adams>({"ea9d5b1/adams-lag1", 1, 30});
  check_fixture<adamw>({"ea9d5b1/adamw-lag2", 2, 31});
}

TEST_CASE("master weights of c2d1980 keep their bits, also through a save before the next step") {
  fixture f(format2_master);
  REQUIRE(f.want.master_weights != f.want.weights);
  for (int const ranks : {3, 1, 2, 4}) check_load<adamw>(f, ranks, false);
  for (int const ranks : {3, 1, 4, 2}) {  // each loads what the one before has saved
    std::vector<std::string> saved(static_cast<std::size_t>(ranks));
    row master{};
    on_fixture(ranks, f, [&](auto& t) {
      t.load_streams(f.streams);
      saved[t.rank()] = t.saved();
      std::vector<bfloat16> weights(t.weights.begin(), t.weights.end());
      t.opt.step(t.ctx, weights, row{std::numeric_limits<float>::infinity()});  // skipped
      // The differences from the model's weights are the last section before the checksum.
      auto const state = t.saved();
      auto const bytes = t.opt.first_moment().size_bytes();
      std::memcpy(master.data() + t.l.begin(t.comm.rank()), &state[state.size() - 8 - bytes],
                  bytes);
    });
    for (std::size_t j = 0; j < n; ++j) master[j] += f.want.weights[j];
    CHECK(bitwise_equal(master, f.want.master_weights));
    f.streams = saved;
  }
}

TEST_CASE("released checkpoints load into buckets, whose next step is the one without them") {
  for (auto const& r : {format2_master, format2_adamw, recipe{"ea9d5b1/adamw-lag2", 2, 31}}) {
    fixture f(r);
    f.options.format = wire::float32;  // quantization blocks depend on the shards
    f.options.master_weights = true;
    on_fixture(savers, f, [&](trainer<adamw>& t) {
      t.load_streams(f.streams);
      auto options = f.options;
      options.buckets = 2;
      auto cut = make_optimizer<adamw>(t.comm, t.l, options);
      std::vector<std::istringstream> files(f.streams.begin(), f.streams.end());
      std::vector<std::istream*> all(files.size());
      std::ranges::transform(files, all.begin(), [](auto& in) { return &in; });
      cut.load(all);
      auto weights = t.weights;
      auto const g = gradient(f, weights, f.calls, t.comm.rank());
      cut.set_arguments({.lr = lr});
      buckets::add_tensors(cut, cut.context(), g, buckets::backwards(t.l));
      cut.finish_step(weights);
      t.step();
      CHECK(bitwise_equal(weights, t.weights));
    });
  }
}

TEST_CASE("a temporary checkpoint_directory for each call continues the optimizer's run") {
  fixture const f(format2_adamw);
  on_fixture(3, f, [&](auto& t) {
    checkpoint_directory(f.copy.path).load(t.ctx, t.opt, t.weights);
    for (int i = 0; i < 4; ++i) {
      t.step();
      checkpoint_directory(f.copy.path).save(t.ctx, t.opt, t.weights);
    }
  });
  auto const sets = checkpoint_directory(f.copy.path).sets();
  REQUIRE(sets.size() == 2);
  CHECK(sets.back().step == f.calls + 4);
}

TEST_CASE("master weights are not dropped silently") {
  fixture f(format2_master);
  f.options.master_weights = false;
  on_fixture(1, f, [&](auto& t) {
    CHECK(raises<checkpoint_error>([&] { t.load_streams(f.streams); }, {"master weights"}));
  });
}

TEST_CASE("format 2 files of another rule, lag, model or run are refused") {
  fixture f(format2_adamw);
  auto const refused = [&](auto& t, char const* why) {
    return raises<checkpoint_error>([&] { t.load(); }, {why}) &&
           raises<checkpoint_error>([&] { t.load_streams(f.streams); }, {why});
  };
  on_fixture<adams>(3, f, [&](auto& t) { CHECK(refused(t, "update rule")); });
  on_fixture(3, f, [&](auto& t) {
    trainer<adamw> other{t.comm, f, layout(n, 3)};
    CHECK(refused(other, "fingerprint"));
  });
  auto mixed = f.streams;
  mixed[1] = fixture({"c2d1980/dense-adamw", 1, 30}).streams[1];
  on_fixture(1, f, [&](auto& t) {
    CHECK(raises<checkpoint_error>([&] { t.load_streams(mixed); }, {"different optimizers"}));
  });
  f.options.lag = 2;
  on_fixture(2, f, [&](auto& t) { CHECK(refused(t, "the lag in the file is 1")); });
  f.streams = fixture({"ea9d5b1/adamw-lag2", 2, 31}).streams;
  f.streams[1] = fixture({"c2d1980/cuda-adamw-lag2", 2, 7}).streams[1];
  on_fixture(1, f, [&](auto& t) {
    CHECK(raises<checkpoint_error>([&] { t.load_streams(f.streams); }, {"different formats"}));
  });
}

TEST_CASE("a corrupt or truncated format 2 file is refused and changes nothing") {
  fixture const f(format2_adamw);
  on_fixture(1, f, [&](auto& t) {
    t.step();
    auto const before = std::pair(t.saved(), t.weights);
    auto const name = t.folder.path(format2_set, 0);
    auto const good = content_of(name);
    for (std::size_t i = 0; i < good.size(); i += 3) {
      auto flipped = good;
      flipped[i] = static_cast<char>(flipped[i] ^ (1 << (i % 7)));
      for (auto const& content : {flipped, good.substr(0, i)}) {
        write(name, content);
        CHECK(raises<checkpoint_error>([&] { t.load(); }, {"no checkpoint can be used"}));
      }
    }
    CHECK((std::pair(t.saved(), t.weights) == before));
  });
}

TEST_CASE("an inconsistent format 2 file with a valid checksum is refused") {
  fixture const f(format2_adamw);
  // After magic and version, this file consists of whole 64-bit words.
  constexpr std::size_t prefix = 12, word = 8;
  auto const last = (f.streams[0].size() - prefix) / word - 1;
  auto const with_word = [&](std::size_t index, std::int64_t value) {
    auto streams = f.streams;
    auto const bytes = std::as_writable_bytes(std::span(streams[0]));
    std::memcpy(&bytes[prefix + word * index], &value, word);
    scape::detail::migrations::fnv1a hash;
    hash.add(bytes.first(prefix));
    hash.add(bytes.subspan(prefix, word * last));
    auto const sum = hash.value();
    std::memcpy(&bytes[prefix + word * last], &sum, word);
    return streams;
  };
  on_fixture(3, f, [&](auto& t) {
    if (t.rank() != 0) return;
    CHECK_NOTHROW(t.load_streams(with_word(6, 1001)));   // another step is consistent
    for (std::size_t index = 2; index <= 13; ++index) {  // the rule to the first section's size
      for (auto const value : {std::int64_t{-1}, std::numeric_limits<std::int64_t>::max()}) {
        CHECK_THROWS_AS(t.load_streams(with_word(index, value)), checkpoint_error);
      }
    }
    CHECK(raises<checkpoint_error>([&] { t.load_streams(with_word(last - 1, 1)); },
                                   {"beyond the end of a shard"}));
  });
}

TEST_CASE("a training that continues a format 2 folder prunes it like its own sets") {
  fixture const f(format2_adamw);
  on_fixture(2, f, [&](auto& t) {
    CHECK(raises<checkpoint_error>([&] { t.step_and_save(1); }, {"another training"}));
    t.load();
    t.step_and_save(1);
    CHECK(t.folder.sets().front() == format2_set);
    t.step_and_save(1);
    CHECK(t.load().value().set.step == f.calls + 2);
  });
  CHECK(std::distance(fs::directory_iterator(f.copy.path), {}) == 2 * 2 + 1);  // and "runs"
}

TEST_CASE("format 2 sets beside a training that restarted from step 0 are kept and reported") {
  fixture const old(format2_adamw), f({"ea9d5b1/adamw-lag2", 2, 31});
  fs::copy(old.copy.path, f.copy.path);
  on_fixture(3, f, [&](auto& t) {
    auto const loaded = t.load().value();
    CHECK(loaded.set.step == 31);
    CHECK(loaded.passed_over.find("step-59.rank-0-of-3.scape") != std::string::npos);
    t.step_and_save(3);
    CHECK(t.folder.load(t.ctx, t.opt, t.weights, 33).value().set.step == 33);
  });
  CHECK(checkpoint_directory(f.copy.path).sets().front() == format2_set);
}

TEST_CASE("a corrupt newer set falls back on format 2, and an incomplete one is an error") {
  fixture const f(format2_adamw);
  checkpoint_directory const folder(f.copy.path);
  auto const newer = folder.path({1, 70, 5, 1}, 0);
  write(newer, "corrupt");
  on_fixture(2, f, [&](auto& t) { CHECK(t.load().value().set == format2_set); });
  fs::remove(newer);
  fs::remove(folder.path(format2_set, 1));
  on_fixture(2, f, [&](auto& t) {
    CHECK(raises<checkpoint_error>([&] { t.load(); }, {"step-59.rank-1-of-3.scape' is missing"}));
  });
}

}  // namespace
}  // namespace scape::testing::released
