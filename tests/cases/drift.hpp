// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Ranks whose rates, decays or weights come to differ, on any backend with ranks. The program
//! includes the backend's make_hierarchy.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <filesystem>
#include <limits>
#include <span>
#include <vector>

#include <scape/checkpoint.hpp>

#include "support/backends.hpp"
#include "support/delay_rig.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/raises.hpp"
#include "support/sweep.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::drifts {

inline constexpr std::int64_t frozen_at = 256, bias_at = 272, model_size = 288;
inline constexpr auto of_rates = "learning rates or weight decays of this rank";
inline constexpr auto of_weights = "the weights of this rank";

//! Counts the warnings, except that of a slow delayed step, which depends on the machine's load.
inline auto steady_warnings() {
  return warning_log::count() - warning_log::count("a delayed step's transfers over NCCL take");
}

inline layout model(int ranks) {
  return {
      model_size,
      ranks,
      {{.name = "w", .length = frozen_at, .columns = 16},
       {.name = "statistics", .offset = frozen_at, .length = 16, .policy = span_policy::frozen},
       {.name = "b", .offset = bias_at, .length = 16, .policy = span_policy::always, .group = 1}}};
}

//! One variant for each way in which a step sends its check.
inline std::vector<sparse_optimizer_options> variants() {
  return {{.max_norm = 1, .buckets = 2, .delay = 1, .damping = 2},
          {.ramp_steps = 0},
          {.ramp_steps = 0, .buckets = 2, .overlap_forward = true},
          {.skip_nonfinite = false, .delay = 1, .damping = 2}};
}

template <class B, class Ranks>
struct run : delays::trainer<B, Ranks> {
  std::array<group_arguments, 2> groups = {{{0.01F, 0.1F}, {0.02F, 0}}};

  run(Ranks& ranks, sparse_optimizer_options const& o)
      : delays::trainer<B, Ranks>(ranks, model(ranks.size()), o) {}

  void train(int steps) {
    for (; steps > 0; --steps) {
      auto const values = delays::gradient_at(this->read(), this->opt.rank(), this->opt.calls());
      std::ranges::copy(values, this->gradient.begin());
      this->opt.set_arguments({.groups = groups});
      this->enqueue();
      this->finish();
    }
  }
  //! Also shows the warnings of steps that the device had not finished.
  void train_and_wait(int steps) {
    train(steps);
    this->opt.synchronize();
  }
  //! Whether a step is refused for `why`, after at most `steps` others.
  [[nodiscard]] bool is_stopped_within(int steps, char const* why) {
    return rejects(
        [&] {
          for (int t = 0; t <= steps; ++t) train_and_wait(1);
        },
        {why, "Load an earlier checkpoint"});
  }
};

TEST_CASE_TEMPLATE("an edit of one rank's weight stops all ranks within 32 steps", B,
                   COMMUNICATORS) {
  if (!B::has_ranks(2)) return;
  sweep points;
  for (auto const& o : variants()) {
    if (points.skips()) continue;
    warning_log const log;
    B::ranks(2, [&](auto& comm) {
      run<B, typename B::communicator> r(comm, o);
      r.train(1);  // The next hash is as far away as it can be.
      if (comm.rank() == 1) r.weights[model_size - 1] += 1e-3F;
      CHECK(r.is_stopped_within(32, of_weights));
    });
    CHECK(steady_warnings() == 2);
    CHECK(log.count("[rank 0 of 2]: the weights of this rank and of rank 1") == 1);
    CHECK(log.count("[rank 1 of 2]: the weights of this rank and of rank 0") == 1);
  }
}

TEST_CASE_TEMPLATE("another rate or decay in a single step stops all ranks", B, COMMUNICATORS) {
  if (!B::has_ranks(2)) return;
  for (bool of_decay = false; auto const& o : variants()) {
    warning_log const log;
    of_decay = !of_decay;
    B::ranks(2, [&](auto& comm) {
      run<B, typename B::communicator> r(comm, o);
      r.train(2);
      auto const usual = r.groups;
      auto& value = of_decay ? r.groups[0].weight_decay : r.groups[1].lr;
      if (comm.rank() == 0) value = std::nextafter(value, 1.0F);
      r.train_and_wait(1);
      r.groups = usual;
      CHECK(r.is_stopped_within(1, of_rates));
    });
    CHECK(steady_warnings() == 2);
    CHECK(log.count(of_rates) == 2);
  }
}

TEST_CASE_TEMPLATE("a hierarchy compares its nodes, and the ranks within each", B, COMMUNICATORS) {
  if (!B::has_ranks(4)) return;
  sweep points;
  for (auto const& o : {variants()[0], variants()[1]}) {
    for (bool const edits : {false, true}) {
      if (points.skips()) continue;
      warning_log const log;
      on_nodes<B>(2, 2, [&](auto& ranks) {
        run<B, hierarchy<level_of<B>>> r(ranks, o);
        r.train(detail::weight_hash_interval - 3);
        // The ranks that sync with each other between the nodes keep equal rates.
        if (!edits && ranks.local_rank() == 1) r.groups[1].lr /= 2;
        if (edits && ranks.rank() == 3) r.weights[model_size - 1] += 1;
        CHECK(r.is_stopped_within(6, edits ? of_weights : of_rates));
      });
      CHECK(steady_warnings() == 4);
      CHECK(log.count(edits ? "[rank 1 of 4]: the weights of this rank and of rank 3"
                            : "[rank 2 of 4]: the learning rates or weight decays of this rank and "
                              "of rank 3") == 1);
    }
  }
}

//! Saves step 2, changes one weight with edit(rank, weight), and saves again. Expects all ranks to
//! refuse that with `why`, unless it is null.
template <class Run, class Edit>
void check_second_save(Run& r, int rank, std::filesystem::path const& path, std::int64_t edited,
                       Edit const& edit, char const* why) {
  checkpoint_directory folder(path);
  auto const save = [&] { folder.save(r.opt.context(), r.opt, r.weights); };
  r.train_and_wait(2);
  save();
  auto const sound = folder.sets();
  edit(rank, r.weights[at(edited)]);
  if (why == nullptr) return save();
  for (int again = 0; again < 2; ++again) CHECK(raises<checkpoint_error>(save, {why}));
  CHECK(folder.sets() == sound);
  auto const loaded = folder.load(r.opt.context(), r.opt, r.weights);
  CHECK((loaded.has_value() && loaded->set == sound.back()));
  r.train_and_wait(1);
  save();
}

TEST_CASE_TEMPLATE("a save refuses trained weights that differ or are not finite", B,
                   COMMUNICATORS) {
  if (!B::has_ranks(2)) return;
  auto const check = [](std::int64_t edited, auto const& edit, char const* why) {
    temporary_folder const folder;
    B::ranks(2, [&](auto& comm) {
      run<B, typename B::communicator> r(comm, variants()[0]);
      check_second_save(r, comm.rank(), folder.path, edited, edit, why);
    });
  };
  auto const differs = [](int rank, float& weight) { weight += static_cast<float>(rank); };
  auto const nan = [](int, float& weight) { weight = std::numeric_limits<float>::quiet_NaN(); };
  auto const inf = [](int, float& weight) { weight = -std::numeric_limits<float>::infinity(); };
  check(bias_at, differs, "the weights of rank 0 and of rank 1 differ");
  check(0, nan, "tensor 'w' has a weight that is NaN or infinite");
  check(model_size - 1, inf, "tensor 'b' has a weight that is NaN or infinite");
  check(frozen_at, differs, nullptr);
  check(frozen_at, inf, nullptr);

  if (!B::has_ranks(4)) return;
  temporary_folder const folder;
  on_nodes<B>(2, 2, [&](auto& ranks) {
    run<B, hierarchy<level_of<B>>> r(ranks, variants()[0]);
    check_second_save(r, ranks.rank(), folder.path, frozen_at - 1, nan, "tensor 'w' has a weight");
  });
}

//! Hashes a tensor of more than two tiles, an empty one and a short one.
template <class B, class T>
struct hashed_model {
  static constexpr std::int64_t long_length = 2 * detail::hashed_tensor::tile_length + 5;
  layout l{long_length + 3,
           1,
           {{"long", 0, long_length}, {"empty", long_length, 0}, {"short", long_length, 3}}};
  typename B::template vector<T> weights = decltype(weights)(at(l.size()), T(0.75F));

  [[nodiscard]] std::uint64_t hash(bool as_table = false) const {
    using context = typename B::context;
    workspace_size size;
    detail::weight_hasher<context>::add_storage(size, l);
    detail::tensor_tables<context>::add_storage(size, l);
    typename B::buffer const storage(size.bytes());
    arena memory(storage.bytes(), "test");
    detail::weight_hasher<context> const hasher("test", l, memory);
    detail::tensor_tables<context> tables(l, memory);
    std::span const all(weights);
    std::vector<std::span<T const>> const table = {all.first(long_length), {}, all.last(3)};
    B::run(0, [&](context const& ctx) {
      as_table ? hasher.start("test", ctx, tables.gradient("test", ctx, table).data())
               : hasher.start("test", ctx, all.data());
    });
    return hasher.result("test");
  }
};

template <class B, class T>
void check_hash() {
  hashed_model<B, T> m;
  auto const first = m.hash();
  CHECK(first == m.hash(/*as_table=*/true));
  CHECK(first == hashed_model<thread_backend, T>().hash());
  constexpr std::int64_t tile = detail::hashed_tensor::tile_length;
  for (auto const i : {std::int64_t{0}, tile - 1, tile, 2 * tile + 4, m.l.size() - 1}) {
    m.weights[at(i)] = T(0.5F);
    CHECK(m.hash() != first);
    m.weights[at(i)] = T(0.75F);
  }
  m.weights[1] = m.weights[2] = T(-0.75F);  // Two changes of the highest bit must not cancel.
  CHECK(m.hash() != first);
}

TEST_CASE_TEMPLATE("the weights' hash covers every element, flat or in a table", B, COMMUNICATORS) {
  check_hash<B, float>();
  check_hash<B, bfloat16>();
}

}  // namespace scape::testing::drifts
