// SPDX-License-Identifier: Apache-2.0
// The loader's sources agree, ranks read little, and the residuals' mean can be saved.
#include <doctest/doctest.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <istream>
#include <list>
#include <optional>
#include <span>
#include <sstream>
#include <string>
#include <vector>

#include <scape/detail/checkpoint/communicator_source.hpp>

#include "support/bucket_rig.hpp"
#include "support/collective_checks.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/raises.hpp"
#include "support/sweep.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/trainee.hpp"

namespace scape::testing::resharding {
namespace {

namespace fs = std::filesystem;
using detail::route;
using detail::state_view;
using rig = hierarchical_rig<thread_backend>;
using flat_rig = trainee<adamw, thread_communicator>;
using views = std::vector<state_view const*>;

//! So small that every array takes several rounds.
constexpr std::size_t round_bytes = 1000;

std::vector<float> residual_of(rig& r) {
  std::vector<float> values;
  r.part_state().arrays.residual.visit([&](auto const* first) {
    for (auto const x : std::span(first, at(r.part_state().layout.size())))
      values.push_back(static_cast<float>(x));
  });
  return values;
}

//! With one rank per node, the states are those of a flat job.
struct job {
  int nodes, width, buckets;
  wire residual = wire::float32;
  int lag = 2;

  [[nodiscard]] int ranks() const { return nodes * width; }
  template <class F>
  void run(F const& f) const {
    on_nodes<thread_backend>(nodes, width, [&](auto& levels) {
      rig r(levels, buckets::model_layout(ranks()),
            {.ramp_steps = 0, .lag = lag, .buckets = buckets, .residual_format = residual});
      f(r);
    });
  }
  void train(rig& r, int steps) const {
    auto const& l = r.opt.parameters();
    for (int t = 0; t < steps; ++t) {
      auto const gradient = normal_gradient(3, r.ranks.node(), r.opt.calls(), l.size());
      if (buckets == 0) {
        r.step(gradient);
        continue;
      }
      r.opt.set_arguments({.groups = std::span(rig_groups).first(1)});
      r.write(r.gradient, gradient);
      buckets::add_tensors(r.opt, r.opt.context(), r.gradient, buckets::backwards(l));
      r.opt.finish_step(r.weights);
    }
  }
  //! Calls f(the live states of all ranks, what they save) after some steps.
  template <class F>
  void while_alive(F const& f) const {
    views states(at(ranks()));
    std::vector<std::string> files(states.size());
    run([&](rig& r) {
      train(r, 4);
      files[at(r.ranks.rank())] = r.saved();
      auto const view = detail::view_of("test", r.part_state(), r.opt.context());
      states[at(r.ranks.rank())] = &view;
      static_cast<void>(r.gathered(0));
      if (r.ranks.rank() == 0) f(states, files);
      static_cast<void>(r.gathered(0));
      CHECK((r.saved() == files[at(r.ranks.rank())]));
    });
  }
  //! Calls f(rig or null, communicator) on this job's ranks, and on those that leave.
  template <class F>
  void beside(int leaving, F const& f) const {
    std::vector<rig*> rigs(at(ranks() + leaving));
    run([&](rig& r) {
      rigs[at(r.ranks.rank())] = &r;
      static_cast<void>(r.gathered(0));
      if (r.ranks.rank() == 0) {
        thread_backend::ranks(ranks() + leaving,
                              [&](auto& comm) { f(rigs[at(comm.rank())], comm); });
      }
      static_cast<void>(r.gathered(0));
    });
  }
};

void load_files(rig& r, std::vector<std::string> const& files) {
  std::list<std::istringstream> streams(files.begin(), files.end());
  std::vector<std::istream*> all;
  for (auto& stream : streams) all.push_back(&stream);
  r.opt.load(all);
}
std::optional<detail::checkpoint_loader> from_peers(rig* r, thread_communicator& comm,
                                                    state_view const* own) {
  std::optional<detail::checkpoint_loader> loader;
  if (r != nullptr) loader = detail::loader_of(r->part_state(), r->opt.context());
  detail::communicator_source("test", host_context{}, comm, own, loader ? &*loader : nullptr,
                              round_bytes)
      .load();
  if (r != nullptr && loader) detail::restore_state(r->part_state(), *loader);
  return loader;
}

TEST_CASE("files and a communicator give the same bits") {
  sweep points;
  auto const check = [&](job const& from, job const& to) {
    if (points.skips()) return;
    INFO(from.nodes, " nodes of ", from.width, " to ", to.nodes, " of ", to.width);
    from.while_alive([&](views const& states, auto const& files) {
      to.beside(std::max(from.ranks() - to.ranks(), 0), [&](rig* r, auto& comm) {
        auto const source = at((comm.rank() + 1) % comm.size());
        auto const loader = from_peers(r, comm, source < states.size() ? states[source] : nullptr);
        if (r == nullptr) return;
        auto const saved = [&] {  // without the other ranks of the node
          std::ostringstream out;
          detail::save_state(r->part_state(), r->opt.context(), out);
          return out.str();
        };
        auto const received = saved();
        load_files(*r, files);
        CHECK((saved() == received));
        CHECK(loader->lost(route::sharded).empty());
      });
    });
  };
  check({5, 1, 3, wire::bfloat16}, {2, 2, 2, wire::bfloat16});
  check({8, 1, 0}, {3, 1, 0});
  check({2, 2, 3}, {5, 1, 0});
  check({3, 2, 0}, {1, 3, 4});
  check({1, 1, 0}, {1, 1, 2});
}

TEST_CASE("a failed step's residuals reach the node parts that their ranks owned nothing of") {
  job const from{4, 1, 0}, to{1, 2, 0};
  std::vector<std::string> healthy(4), failed(4);
  from.run([&](rig& r) {
    from.train(r, 4);
    healthy[at(r.ranks.rank())] = r.saved();
    auto left = detail::interrupted_state("test", r.part_state(), {.steps = 4});
    std::ostringstream out;
    detail::save_checkpoint("test", out, left.view().header, left.view().sections);
    failed[at(r.ranks.rank())] = out.str();
  });
  to.run([&](rig& r) {
    load_files(r, healthy);
    auto const expected = residual_of(r);
    load_files(r, failed);
    CHECK((residual_of(r) == expected));
  });
}

TEST_CASE("a missing source is reported as lost, and all else keeps its bits") {
  job const from{4, 1, 3}, to{3, 1, 0};
  from.while_alive([&](views states, auto const& files) {
    states[1] = nullptr;
    std::vector<std::int64_t> lost(3);
    to.beside(0, [&](rig* r, auto& comm) {
      load_files(*r, files);
      auto const& part = r->opt.part_optimizer();
      std::vector want(part.first_moment().begin(), part.first_moment().end());
      auto residual = residual_of(*r);

      auto const loader = from_peers(r, comm, states[at(comm.rank() == 1 ? 3 : comm.rank())]);
      auto const masks = loader->masks_hash();
      for (auto const& run : loader->lost(route::sharded)) {
        CHECK(run.source == 1);
        std::fill_n(want.begin() + run.to, run.length, 0.0F);
        lost[at(comm.rank())] += run.length;
      }
      CHECK(std::ranges::equal(part.first_moment(), want));
      CHECK(loader->lost(route::summed).empty() == (comm.rank() != 1));
      if (comm.rank() == 1) std::ranges::fill(residual, 0.0F);
      CHECK(residual_of(*r) == residual);
      CHECK(std::ranges::count(gather(host_context{}, comm, masks), masks) == 3);
      CHECK(
          raises<checkpoint_error>([&] { from_peers(r, comm, nullptr); }, {"no rank has a state"}));
    });
    auto const all = buckets::model_layout(4).size();
    auto kept = std::int64_t{0};
    for (auto const* state : states) kept += state ? std::ssize(state->sections[1].bytes) / 4 : 0;
    CHECK(lost[0] + lost[1] + lost[2] == all - kept);
  });
}

TEST_CASE("states that do not fit are refused on all ranks of a communicator") {
  job{2, 1, 0}.while_alive([&](views const& states, auto const&) {
    auto later = *states[1];
    ++later.header.step;
    job{2, 1, 0}.beside(0, [&](rig* r, auto& comm) {
      auto const before = r->saved();
      auto const refused = [&](views const& own, char const* why, bool loads = true) {
        return raises<checkpoint_error>(
            [&] { from_peers(loads ? r : nullptr, comm, own[at(comm.rank())]); }, {why});
      };
      CHECK(refused({states[0], &later}, "rank 1 has a state of another step"));
      CHECK(refused({states[1], states[1]}, "the same old rank"));
      CHECK(refused(views(2), "no rank has a state"));
      CHECK(refused(states, "rank 0 loads for another job", comm.rank() == 0));
      CHECK((r->saved() == before));
    });
    job{1, 1, 0, wire::float32, 1}.beside(1, [&](rig* r, auto& comm) {
      CHECK(raises<checkpoint_error>([&] { from_peers(r, comm, states[at(comm.rank())]); },
                                     {"the lag in the file is 2, expected 1"}));
    });
  });
}

TEST_CASE("after a save of the mean, every node has the residual that one node would load") {
  sweep points;
  auto const check = [&](job const& from, job const& to) {
    if (points.skips()) return;
    INFO(from.nodes, " nodes of ", from.width, " to ", to.nodes, " of ", to.width);
    temporary_folder const each, mean;
    std::vector<std::uint64_t> undisturbed(at(from.ranks()));
    from.run([&](rig& r) {
      from.train(r, 7);
      undisturbed[at(r.ranks.rank())] = r.hash();
    });
    from.run([&](rig& r) {
      from.train(r, 4);
      r.save(mean.path, saved_residuals::mean);
      CHECK((r.mean_in_rounds() == r.saved_mean()));
      r.save(each.path);
      from.train(r, 3);
      CHECK(r.hash() == undisturbed[at(r.ranks.rank())]);
    });
    std::vector<std::vector<float>> want(at(to.width));
    job{1, to.width, to.buckets, to.residual}.run([&](rig& r) {
      r.load(each.path);
      want[at(r.ranks.local_rank())] = residual_of(r);
    });
    to.run([&](rig& r) {
      auto const without_residual = [&] {
        auto const residual = r.part_state().arrays.residual;
        std::fill_n(residual.data, residual.bytes(r.part_state().layout.size()), std::byte{});
        return r.hash();
      };
      r.load(each.path);
      auto const rest = without_residual();
      r.load(mean.path);
      CHECK(same_bits(residual_of(r), want[at(r.ranks.local_rank())]));
      CHECK(without_residual() == rest);
      to.train(r, 3);
      r.check_replicas();
    });
  };
  check({3, 2, 3, wire::bfloat16}, {2, 3, 0});
  check({3, 1, 0}, {3, 1, 0});
  check({4, 1, 5}, {7, 1, 2, wire::bfloat16});
  check({2, 2, 0}, {1, 1, 0});
  check({1, 1, 0}, {2, 2, 2});
}

TEST_CASE("ranks that disagree on saving the mean are refused") {
  temporary_folder const place;
  thread_backend::ranks(2, [&](auto& comm) {
    flat_rig r(comm, {100, 2}, place.path);
    auto const own = comm.rank() == 0 ? saved_residuals::mean : saved_residuals::per_rank;
    CHECK(rejects([&] { r.folder.save(r.ctx, r.optimizer, r.weights, own); }, {"only some ranks"}));
  });
  CHECK(fs::is_empty(place.path));
}

//! Returns the bytes of the checkpoint.
double save_after_a_step(layout const& l, fs::path const& folder, saved_residuals residuals) {
  thread_backend::ranks(l.shards(), [&](auto& comm) {
    flat_rig r(comm, l, folder);
    r.train(1);
    r.folder.save(r.ctx, r.optimizer, r.weights, residuals);
  });
  std::uintmax_t bytes = 0;
  for (auto const& file : fs::directory_iterator(folder))
    bytes += file.is_regular_file() ? file.file_size() : 0;
  return static_cast<double>(bytes);
}

TEST_CASE("with the mean, a checkpoint of 16 replicas is within 5 % of one of 2") {
  temporary_folder const few, many;
  CHECK(save_after_a_step({1 << 14, 16}, many.path, saved_residuals::mean) <
        1.05 * save_after_a_step({1 << 14, 2}, few.path, saved_residuals::mean));
}

TEST_CASE("every flipped bit of a checkpoint with the mean is noticed, also with empty shards") {
  temporary_folder const place;
  save_after_a_step({100, 3}, place.path, saved_residuals::mean);
  checkpoint_directory const folder(place.path);
  auto const name = folder.path(folder.sets().at(0), 1);
  auto const size = static_cast<std::streamoff>(fs::file_size(name));
  thread_backend::ranks(4, [&](auto& comm) {
    flat_rig r(comm, {100, 4}, place.path);
    auto const before = r.state();
    auto const flip = [&](std::streamoff byte) {
      if (comm.rank() != 0) return;
      std::fstream file(name, std::ios::in | std::ios::out | std::ios::binary);
      auto const value = file.seekg(byte).get() ^ (1 << byte % 8);
      file.seekp(byte).put(static_cast<char>(value));
    };
    sweep points;
    for (std::streamoff byte = 0; byte < size; byte += 5) {
      if (points.skips()) continue;
      flip(byte);
      CHECK(raises<checkpoint_error>([&] { return r.load(); }, {"no checkpoint can be used"}));
      flip(byte);
    }
    CHECK(r.state() == before);
    CHECK(r.load());
  });
}

TEST_CASE("a rank that reads other bytes than the one that checks the file is noticed") {
  for (auto const residuals : {saved_residuals::per_rank, saved_residuals::mean}) {
    temporary_folder const good, bad;
    save_after_a_step({256, 1}, good.path, residuals);
    fs::copy(good.path, bad.path);
    checkpoint_directory const copy(bad.path);
    std::fstream file(copy.path(copy.sets().at(0), 0));
    file.seekp(-10, std::ios::end).put('x').flush();  // the last weight's rest, which rank 1 takes
    thread_backend::ranks(2, [&](auto& comm) {
      flat_rig r(comm, {256, 2}, comm.rank() == 0 ? good.path : bad.path);
      auto const before = r.state();
      CHECK(raises<checkpoint_error>([&] { return r.load(); }, {"have read different bytes"}));
      CHECK(r.state() == before);
    });
  }
}

//! Counts what is read through it.
struct counted_text : std::stringbuf {
  using std::stringbuf::stringbuf;
  std::streamsize xsgetn(char* to, std::streamsize count) override {
    bytes += count;
    largest = std::max(largest, count);
    return std::stringbuf::xsgetn(to, count);
  }
  std::streamsize bytes = 0, largest = 0;
};

TEST_CASE("a rank reads the files of its residuals, of others its own moments, in small pieces") {
  constexpr std::int64_t n = 300'000;  // more than a piece
  std::vector<std::string> files(4);
  std::vector<optimizer_state> saved(4);
  thread_backend::ranks(4, [&](auto& comm) {
    flat_rig r(comm, {n, 4}, "unused");
    r.train(1);
    files[at(comm.rank())] = r.saved();
    saved[at(comm.rank())] = r.state();
  });
  thread_backend::ranks(3, [&](auto& comm) {
    layout const l(n, 3);
    flat_rig r(comm, l, "unused");
    auto loader = detail::loader_of(detail::internals::of(r.optimizer), r.ctx);
    detail::shared_reading reading(loader);
    for (int old = 0; old < 4; ++old) {
      counted_text text(files[at(old)]);
      std::istream in(&text);
      detail::stream_source file(loader, in, old, 4);
      file.describe();
      bool const whole = reading.read(file, old);
      CHECK(whole == (old % 3 == comm.rank()));
      auto const moments = 14 * loader.plan().count(route::sharded, old, comm.rank());
      CHECK(text.bytes <= (whole ? std::ssize(files[at(old)]) : moments + 400));
      CHECK(text.largest <= 1 << 20);
    }
    loader.finish();
    auto const all = gather(r.ctx, comm, reading.balance());
    CHECK(all[0] + all[1] + all[2] == 0);
    detail::restore_state(detail::internals::of(r.optimizer), loader);
    if (comm.rank() != 1) return;
    for (auto& x : saved[1].residual) x *= 0.75F;
    CHECK(same_bits(r.state().residual, saved[1].residual));
  });
}

}  // namespace
}  // namespace scape::testing::resharding
