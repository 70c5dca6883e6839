// SPDX-License-Identifier: Apache-2.0
// The recipes, and what becomes of damping's fade in checkpoints and changes of ranks.
#include <scape/hierarchy/threads.hpp>

#include <doctest/doctest.h>

#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#include <scape/checkpoint.hpp>

#include "cases/warm_up.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"

namespace scape::testing::damping::warm_up {
namespace {

using host_trainer = delays::trainer<thread_backend, thread_communicator>;
using detail::damping_fade;

sparse_optimizer_options recommended(int buckets = 2) {
  auto o = settings_of(recipe_name::recommended).options;
  o.buckets = buckets;
  return o;
}

//! Returns the fade of the first matrix.
int withheld(host_trainer& r) {
  detail::damped_matrix m;
  auto const state = detail::internals::part_state(r.opt).damping->state();
  std::memcpy(static_cast<void*>(&m), &state[sizeof(detail::damping_header)], sizeof(m));
  return m.boost.fade.withheld;
}

TEST_CASE("a recipe's layout is balanced for its density, and an unknown recipe is refused") {
  for (auto const name : {recipe_name::recommended, recipe_name::slow_links}) {
    auto const [options, shards] = settings_of(name);
    CHECK(shards.balance == options.density);
    CHECK(detail::config_of<adamw>("test", layout(0, 1), options).short_warm_up() == 64);
  }
  // NOLINTNEXTLINE(*EnumCastOutOfRange)
  CHECK(rejects([] { (void)settings_of(static_cast<recipe_name>(3)); }, {"not a recipe"}));
}

TEST_CASE("the fade is a power of the fraction that damping keeps") {
  for (std::int16_t part = 0; part <= damping_fade::whole; ++part) {
    auto const exact = std::pow(0.04, 1 - part / 256.0);
    CHECK(std::abs(damping_fade{part}.faded(0.04) - exact) < 1e-14);
  }
}

TEST_CASE("damping has its full strength by the end of any warm-up") {
  for (std::int64_t length = 2; length < 200; ++length) {
    auto last = std::min<std::int64_t>(length, 64) - 1;
    while (!detail::refreshes_at(last - 1)) --last;
    CHECK(damping_fade::at(last, length).withheld == 0);
  }
}

TEST_CASE("damping has its full strength before a delay that begins early") {
  thread_backend::ranks(1, [](auto& comm) {
    for (std::int64_t const start : {0, 12}) {
      host_trainer r(comm, boost_layout(1), delays::delayed(recommended(), start));
      drift_until(r, 2);
      CHECK((withheld(r) > 0) == (start > 0));
      drift_until(r, start);
      CHECK(withheld(r) == 0);
    }
  });
}

TEST_CASE("a loaded run is damped at least as strongly as it was") {
  thread_backend::ranks(1, [](auto& comm) {
    auto const l = boost_layout(1);
    auto const sudden = sparse_optimizer_options{.buckets = 2, .delay = 1, .damping = 8};
    for (bool const has_faded : {false, true}) {
      host_trainer first(comm, l, has_faded ? recommended() : sudden),
          second(comm, l, has_faded ? sudden : recommended());
      drift_until(first, 4);
      second.load(first.saved(), first.read());
      CHECK((withheld(second) > 0) == has_faded);
      drift_until(second, 6);
      CHECK(withheld(second) == 0);
    }
  });
}

TEST_CASE("the fade goes on after a change of ranks") {
  temporary_folder const folder;
  regroups::witness weights;
  constexpr std::int64_t saved_step = 20, later = 30;
  auto const go_on = [&](host_trainer& r, int key) {
    CHECK(withheld(r) == damping_fade::at(saved_step - 1, 64).withheld);
    drift_until(r, later);
    CHECK(withheld(r) == damping_fade::at(later - 1, 64).withheld);
    CHECK(r.opt.report().density > 0.3);
    drift_until(r, 66);
    r.deliver();
    CHECK(withheld(r) == 0);
    CHECK(r.opt.report().density < 0.11);
    weights.sees(key, r.read());
  };
  thread_backend::ranks(2, [&](auto& comm) {
    host_trainer r(comm, boost_layout(2), recommended()),
        next(comm, boost_layout(2), recommended(5));
    drift_until(r, saved_step);
    checkpoint_directory(folder.path).save(r.opt.context(), r.opt, r.weights);
    regroups::move_to(comm, next, r);
    go_on(next, 0);
  });
  thread_backend::ranks(3, [&](auto& comm) {
    host_trainer r(comm, boost_layout(3), recommended(0));
    REQUIRE(checkpoint_directory(folder.path).load(r.opt.context(), r.opt, r.weights));
    go_on(r, 1);
  });
}

}  // namespace
}  // namespace scape::testing::damping::warm_up
