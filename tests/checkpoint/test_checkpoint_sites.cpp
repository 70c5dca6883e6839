// SPDX-License-Identifier: Apache-2.0

// These tests cover checkpoint_disk::per_site, with the recommended settings.

#include <doctest/doctest.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <functional>
#include <iterator>
#include <limits>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/threads.hpp>
#include <scape/optim/recipe.hpp>

#include "support/counting_communicator.hpp"
#include "support/mortal_communicator.hpp"
#include "support/raises.hpp"
#include "support/regroup_rig.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/warning_log.hpp"

namespace scape::testing::sites {
namespace {

namespace fs = std::filesystem;

layout model(int ranks) {
  return {700,
          ranks,
          {{.name = "first", .length = 400, .columns = 20},
           {.name = "bias", .offset = 400, .length = 44, .columns = 1},
           {.name = "second", .offset = 444, .length = 256, .columns = 16}},
          settings_of(recipe_name::recommended).shards};
}
sparse_optimizer_options recommended() {
  auto options = settings_of(recipe_name::recommended).options;
  options.ramp_steps = 1;
  return options;
}

//! A rank of a flat job or of a hierarchy.
class member {
 public:
  //! A `width` of 0 makes the job flat.
  member(mortal_job& job, int number, int width, fs::path const& path)
      : rank(number), folder(path, 1, checkpoint_disk::per_site) {
    if (width == 0) {
      comm_ = std::make_unique<mortal_communicator>(job.flat(rank, life));
      flat_ = std::make_unique<flat_trainer>(*comm_, model(job.size()), recommended());
    } else {
      nodes_ = std::make_unique<nodes>(job.by_nodes(rank, life));
      nested_ = std::make_unique<nested_trainer>(*nodes_, model(job.size()), recommended());
    }
  }

  template <class F>
  auto with(F const& f) {
    return flat_ ? f(*flat_) : f(*nested_);
  }
  void train(std::int64_t last) {
    with([&](auto& t) {
      while (t.opt.calls() < last) t.step();
    });
  }
  void save(saved_residuals residuals = saved_residuals::per_rank) {
    with([&](auto& t) { folder.save(t.opt.context(), t.opt, t.weights, residuals); });
  }
  void save_at(std::int64_t step) {
    train(step);
    save();
  }
  std::optional<loaded_checkpoint> load(std::int64_t last = checkpoint_directory::any_step) {
    return with([&](auto& t) { return folder.load(t.opt.context(), t.opt, t.weights, last); });
  }
  //! Returns the step that was loaded, or -1.
  std::int64_t resume() {
    auto const loaded = load();
    CHECK((!loaded || loaded->lost.empty()));
    return loaded ? loaded->set.step : -1;
  }
  //! Returns the bytes of the optimizer's state and of the weights.
  std::string bits() {
    return with([](auto& t) {
      auto const weights = t.read();
      return t.saved().append(reinterpret_cast<char const*>(weights.data()), 4 * weights.size());
    });
  }
  //! Collective. Lets this rank die after so many more collectives, or never for -1. All ranks
  //! first end their work, so that none fails in an earlier call.
  void die_after(int collectives) {
    with([](auto& t) { t.opt.synchronize(); });
    barrier();
    life.left = collectives;
  }
  //! Continues the flat job of `last`, or joins it if that is null.
  void take_over(member* last) {
    auto& next = *flat_;
    if (last != nullptr) next.set_weights(last->flat_->read());
    regroup(next.opt.context(), *comm_, &next.opt, last != nullptr ? &last->flat_->opt : nullptr,
            next.weights);
  }

  int rank;
  fuse life;
  checkpoint_directory folder;
  std::function<void()> barrier;

 private:
  using nodes = hierarchy<mortal_communicator>;
  using flat_trainer = delays::trainer<thread_backend, mortal_communicator>;
  using nested_trainer = delays::trainer<thread_backend, nodes>;

  std::unique_ptr<mortal_communicator> comm_;
  std::unique_ptr<nodes> nodes_;
  std::unique_ptr<flat_trainer> flat_;
  std::unique_ptr<nested_trainer> nested_;
};

//! Each site's folder is named by a letter.
struct disks {
  temporary_folder root;

  fs::path operator[](char site) const { return root.path / std::string(1, site); }
  //! Runs a job that has a rank for each letter of `sites`.
  void run(std::string_view sites, int width, std::function<void(member&)> const& f) const {
    mortal_job job(static_cast<int>(sites.size()), std::max(width, 1));
    thread_backend::ranks(job.size(), [&](thread_communicator& threads) {
      member m(job, threads.rank(), width, (*this)[sites[at(threads.rank())]]);
      m.barrier = [&] { threads.barrier({}).wait({}); };
      f(m);
      m.barrier();
    });
  }
  //! Returns the contents of a folder's files by their names.
  [[nodiscard]] std::map<std::string, std::string> files(char site) const {
    std::map<std::string, std::string> result;
    for (auto const& entry : fs::directory_iterator((*this)[site])) {
      if (entry.is_directory()) continue;
      std::ifstream in(entry.path(), std::ios::binary);
      result[entry.path().filename()].assign(std::istreambuf_iterator<char>(in), {});
    }
    return result;
  }
  [[nodiscard]] std::vector<std::int64_t> steps(char site, char const* subfolder = "") const {
    std::vector<std::int64_t> result;
    for (auto const& set : checkpoint_directory((*this)[site] / subfolder).sets())
      result.push_back(set.step);
    return result;
  }
  [[nodiscard]] fs::path newest(char site, int rank) const {
    checkpoint_directory const folder((*this)[site]);
    return folder.path(folder.sets().back(), rank);
  }
};
using step_list = std::vector<std::int64_t>;

struct shape {
  std::string_view sites;
  int width;
};

TEST_CASE("every site keeps all files, and restarts alone with every moment") {
  for (auto const s : {shape{"aabb", 2}, shape{"abb", 0}, shape{"aabbaa", 2}, shape{"abca", 2},
                       shape{"aa", 0}, shape{"ab", 2}}) {
    CAPTURE(s.sites);
    disks const d;
    std::vector<std::string> want(s.sites.size());
    regroups::moments saved(700), restarted(700);
    d.run(s.sites, s.width, [&](member& m) {
      CHECK(m.resume() == -1);
      m.save_at(1);
      m.train(2);
      m.save(saved_residuals::mean);
      m.save_at(3);
      m.with([&](auto& t) { saved.add(t.opt); });
      m.train(5);
      want[at(m.rank)] = m.bits();
    });
    CHECK(d.steps('a') == step_list{2, 3});
    CHECK(d.files('a').size() == 2 * s.sites.size());
    for (auto const site : s.sites) CHECK((d.files(site) == d.files('a')));

    d.run(s.sites, s.width, [&](member& m) {
      CHECK(m.resume() == 3);
      m.train(5);
      CHECK((m.bits() == want[at(m.rank)]));
    });
    d.run(std::string(at(std::max(s.width, 1)), s.sites.back()), s.width, [&](member& m) {
      CHECK(m.resume() == 3);
      m.with([&](auto& t) { restarted.add(t.opt); });
      m.save_at(4);
    });
    CHECK(restarted.restarted_since(saved) == 0);
    CHECK(d.steps(s.sites.back()) == step_list{3, 4});
    CHECK(d.files(s.sites.back()).size() == s.sites.size() + at(std::max(s.width, 1)));
  }
}

TEST_CASE("sites resume together from the latest step that any of them has") {
  disks const d;
  d.run("aabb", 2, [](member& m) { m.save_at(2); });
  d.run("bb", 2, [](member& m) {
    CHECK(m.resume() == 2);
    m.save_at(5);
  });
  warning_log const log;
  std::vector<std::string> want(6);
  d.run("bbbbbb", 2, [&](member& m) {
    CHECK(m.resume() == 5);
    want[at(m.rank)] = m.bits();
  });

  SUBCASE("one site has an older set, and one has none") {
    d.run("ccaabb", 2, [&](member& m) {
      CHECK(m.resume() == 5);
      CHECK((m.bits() == want[at(m.rank)]));
    });
    CHECK((d.files('a') == d.files('b')));
    CHECK(d.steps('c') == step_list{5});
    CHECK(warning_log::count() == 0);
  }
  SUBCASE("one site has a later run at an earlier step") {
    for (int const step : {3, 4}) {
      d.run("a", 0, [&](member& m) {
        m.resume();
        m.save_at(step);
      });
    }
    d.run("aab", 0, [](member& m) {
      auto const loaded = m.load().value();
      CHECK(loaded.set.step == 5);
      CHECK(loaded.passed_over.find("step 4 at the site of rank 0") != std::string::npos);
      m.save_at(6);
    });
    CHECK(warning_log::count("superseded") == 1);
    CHECK(d.steps('a', "superseded") == step_list{3, 4});
    d.run("a", 0, [](member& m) { CHECK(m.resume() == 6); });
  }
  SUBCASE("both sites have gone on alone") {
    int restarts = 0;  // They give the runs of site b equal or higher numbers than that of site a.
    SUBCASE("equally often") {}
    SUBCASE("and one has restarted again") { restarts = 1; }
    d.run("aa", 2, [](member& m) {
      CHECK(m.resume() == 2);
      m.save_at(4);
    });
    if (restarts > 0) {
      d.run("bb", 2, [](member& m) {
        m.resume();
        m.save_at(6);
      });
    }
    d.run("aabb", 2, [&](member& m) {
      CHECK(m.resume() == 5 + restarts);
      m.save_at(7);
    });
    CHECK(warning_log::count("superseded") == 1);
    CHECK(d.steps('a', "superseded") == step_list{4});
  }
  SUBCASE("a rollback sets later sets aside at every site") {
    d.run("abc", 0, [](member& m) {
      CHECK(m.load(4).value().set.step == 2);
      m.save_at(3);
    });
    for (auto const site : {'a', 'b', 'c'}) CHECK(d.steps(site) == step_list{2, 3});
    CHECK(d.steps('b', "superseded") == step_list{5});
  }
  SUBCASE("a corrupt set is passed over, and its copies do not stay") {
    fs::resize_file(d.newest('b', 1), 100);
    d.run("ab", 0, [](member& m) {
      auto const loaded = m.load().value();
      CHECK(loaded.set.step == 2);
      CHECK(!loaded.passed_over.empty());
    });
    CHECK(warning_log::count("resumes from step 2") == 1);
    CHECK(d.files('a').size() == 4);
    CHECK(d.steps('b') == step_list{2, 5});
  }
  SUBCASE("a site that has only waited keeps nothing of the run that the other has pruned") {
    d.run("bb", 2, [](member& m) {
      m.resume();
      m.save_at(6);
    });
    d.run("aabb", 2, [](member& m) {
      CHECK(m.resume() == 6);
      m.save_at(7);
    });
    CHECK(d.steps('a') == step_list{6, 7});
    CHECK(d.steps('a', "superseded").empty());
    CHECK(warning_log::count() == 0);
  }
  SUBCASE("a missing file comes from another site") {
    auto const whole = d.files('a');
    fs::remove(d.newest('a', 3));
    d.run("ab", 0, [](member& m) { CHECK(m.load(2).value().set.step == 2); });
    CHECK((d.files('a') == whole));
  }
}

TEST_CASE("a site that returns with fewer ranks and a lower run number keeps its own run") {
  disks const d;
  auto const go_on = [&](std::string_view sites, std::int64_t step) {
    d.run(sites, 0, [&](member& m) {
      m.resume();
      for (auto const each : {step - 1, step}) m.save_at(each);
    });
  };
  go_on("ab", 2);
  go_on("bb", 4);
  go_on("a", 4);
  go_on("a", 6);
  warning_log const log;
  go_on("ab", 8);
  CHECK(d.steps('b', "superseded") == step_list{3, 4});
  CHECK(d.steps('a', "superseded").empty());
  CHECK(warning_log::count("step 3 and step 4 at the site of rank 1") == 1);
}

TEST_CASE("a rollback holds when a site returns that has missed it") {
  disks const d;
  d.run("ab", 0, [](member& m) { m.save_at(2), m.save_at(6); });
  std::int64_t saved = 3;
  std::function<void(member&)> save = [](member& m) { m.save_at(3); };
  auto const fail_at = [](member& m, std::int64_t step) {
    m.train(step);
    m.die_after(0);
    CHECK(raises<peer_error>([&] { m.save(); }, {}));
    m.save();
  };
  SUBCASE("and has waited") {}
  SUBCASE("and has gone on, restarted and failed") {
    for (int const step : {7, 8}) d.run("b", 0, [&](member& m) { m.resume(), m.save_at(step); });
    d.run("bb", 0, [&](member& m) { m.resume(), fail_at(m, 9); });
  }
  SUBCASE("also if it was saved only after a failure") {
    saved = 4;
    save = [&](member& m) { fail_at(m, 4); };
  }
  warning_log const log;
  d.run("aa", 0, [&](member& m) {
    CHECK(m.load(5).value().set.step == 2);
    save(m);
  });
  auto const abandoned = checkpoint_directory(d['b']).sets().back();
  d.run("ab", 0, [&](member& m) {
    CHECK(m.resume() == saved);
    m.save_at(5);
  });
  CHECK(checkpoint_directory(d['b'] / "superseded").sets().back() == abandoned);
  d.run("b", 0, [](member& m) { CHECK(m.resume() == 5); });
}

TEST_CASE("a job that starts anew keeps what a lost site has left incomplete") {
  disks const d;
  d.run("ab", 0, [](member& m) { m.save_at(3); });
  auto const left = d.newest('a', 0);
  fs::remove(d.newest('a', 1));
  std::ofstream(d['a'] / "first-save-in-progress").flush();
  warning_log const log;
  d.run("ac", 0, [](member& m) {
    CHECK(m.resume() == -1);
    for (int const step : {2, 4, 6}) m.save_at(step);
  });
  CHECK(fs::exists(d['a'] / "superseded" / left.filename()));
}

TEST_CASE("of two halves that have regrouped apart, only one saves to a common folder") {
  disks const d;
  mortal_job first(1), second(1);
  d.run("aa", 0, [&](member& m) {
    m.folder = checkpoint_directory(d['a']);
    m.save_at(2);
    m.die_after(0);
    CHECK(raises<peer_error>([&] { m.train(6); }, {}));
    member alone(m.rank == 0 ? first : second, 0, 0, d['a']);
    alone.folder = m.folder;
    alone.take_over(&m);
    if (m.rank == 0) alone.save_at(6);
    m.barrier();
    if (m.rank == 1)
      CHECK(raises<checkpoint_error>([&] { alone.save_at(7); }, {"another training"}));
  });
  CHECK(d.steps('a') == step_list{2, 6});
}

TEST_CASE("a truncated file or a flipped bit at one site is named, and replaced from the other") {
  for (auto const s : {shape{"ab", 0}, shape{"aabb", 2}}) {
    disks const d;
    d.run(s.sites, s.width, [](member& m) { m.save_at(1), m.save_at(2); });
    auto const want = d.files('b');
    // The site's ranks need little of the last file, which the other site has written.
    for (int const file : {0, static_cast<int>(s.sites.size()) - 1}) {
      auto const path = d.newest('a', file);
      auto const size = want.at(path.filename()).size();
      for (auto const offset : {std::size_t{3}, std::size_t{150}, size / 2, size - 1, size}) {
        auto content = want.at(path.filename());
        if (offset < size) {
          content[offset] ^= 4;
        } else {
          content.resize(size / 2);
        }
        std::ofstream(path, std::ios::binary) << content;
        warning_log const log;
        d.run(s.sites, s.width, [](member& m) { CHECK(m.resume() == 2); });
        CHECK(warning_log::count(path.string() + "' was corrupt") == 1);
        CHECK((d.files('a') == want));
      }
    }
  }
}

TEST_CASE("sites that each have a part of the newest set resume from it") {
  disks const d;
  d.run("ab", 0, [](member& m) { m.save_at(1), m.save_at(2); });
  auto const want = d.files('a');
  SUBCASE("each lacks a file") {
    fs::remove(d.newest('a', 1));
    fs::remove(d.newest('b', 0));
  }
  SUBCASE("each has a corrupt file") {
    fs::resize_file(d.newest('a', 1), 100);
    fs::resize_file(d.newest('b', 0), 100);
  }
  warning_log const log;
  d.run("ab", 0, [](member& m) { CHECK(m.resume() == 2); });
  for (auto const site : {'a', 'b'}) CHECK((d.files(site) == want));
}

TEST_CASE("a site that cannot write for long neither fills the other's disk nor loses its sets") {
  disks const d;
  d.run("ab", 0, [&](member& m) {
    m.save_at(1);
    m.save_at(2);
    auto set = m.folder.sets().back();
    for (set.step = 3; set.step < 9; ++set.step) {
      auto const copy = checkpoint_directory(d['b']).path(set, 0);
      if (m.rank == 1) fs::create_directory(fs::path(copy) += ".tmp");
      CHECK(raises<checkpoint_error>([&] { m.save_at(set.step); }, {copy.string()}));
    }
  });
  CHECK(d.steps('a') == step_list{6, 7, 8});
  CHECK(d.steps('b') == step_list{1, 2});
  CHECK(d.files('b').size() == 5);
}

TEST_CASE("the state of a failed step is not saved with weights that are NaN") {
  disks const d;
  d.run("ab", 0, [](member& m) {
    m.save_at(1);
    m.train(2);
    m.die_after(0);
    CHECK(raises<peer_error>([&] { m.save(); }, {}));
    m.with([](auto& t) { t.weights[0] = std::numeric_limits<float>::quiet_NaN(); });
    CHECK(raises<checkpoint_error>([&] { m.save(); }, {"NaN"}));
  });
  CHECK(!fs::exists(d['a'] / "interrupted"));
}

TEST_CASE("a rank that dies in any collective of a save costs no site its checkpoint") {
  shape s{"aab", 0};
  SUBCASE("in a flat job") {}
  SUBCASE("in a hierarchy") { s = {"aabb", 2}; }
  bool died = true;
  for (int collectives = 0; died; ++collectives) {
    CAPTURE(collectives);
    disks const d;
    d.run(s.sites, s.width, [&](member& m) {
      m.save_at(1);
      m.train(2);
      m.die_after(m.rank == 2 ? collectives : -1);
      static_cast<void>(message_of<peer_error>([&] { m.save(); }));
      if (m.rank == 2) died = m.life.has_blown;
    });
    for (auto const site : {'a', 'b'}) CHECK(d.steps(site).at(0) == 1);
    auto both = d.files('a');
    both.merge(d.files('b'));
    auto const is_new = [](auto const& file) {
      return file.first.find("step-2") != std::string::npos;
    };
    int const latest = std::ranges::count_if(both, is_new) == std::ssize(s.sites) ? 2 : 1;
    CHECK((died || latest == 2));
    std::ofstream(d.newest('b', 0) += ".tmp") << "A killed process has left this.";
    warning_log const log;
    d.run("ab", 0, [&](member& m) {
      CHECK(m.resume() == latest);
      m.save_at(3);
    });
    CHECK(d.files('a').size() == s.sites.size() + 2);
    CHECK((d.files('a') == d.files('b')));
  }
}

TEST_CASE("if one site cannot write a file, all ranks throw and nothing is deleted") {
  for (int const file : {0, 2}) {  // The first is a copy, and the second is the rank's own.
    disks const d;
    d.run("aab", 0, [&](member& m) {
      m.save_at(1);
      m.save_at(2);
      fs::path obstacle;
      if (m.rank == 2) {
        auto set = m.folder.sets().back();
        set.step = 3;
        fs::create_directory(obstacle = m.folder.path(set, file) += ".tmp");
      }
      CHECK(raises<checkpoint_error>([&] { m.save_at(3); }, {"rank 2", "cannot write"}));
      CHECK(m.folder.sets().at(0).step == 1);
      CHECK(m.folder.sets().at(1).step == 2);
      m.save_at(4);
    });
    CHECK(d.steps('b') == step_list{2, 4});
    CHECK(d.files('b').size() == 6);
  }
}

TEST_CASE("the files of a failed step are used only if no rank's file is missing") {
  disks const d;
  d.run("ab", 0, [](member& m) {
    m.save_at(1);
    m.train(4);
    m.die_after(0);
    CHECK(raises<peer_error>([&] { m.save(); }, {}));
    m.save();
  });
  warning_log const log;
  d.run("a", 0, [](member& m) { CHECK(m.resume() == 1); });
  CHECK(warning_log::count("files of step 4, from 1 of 2 ranks") == 1);
  d.run("a", 0, [&](member& m) {
    m.folder = checkpoint_directory(d['a']);
    CHECK(m.load().value().lost == std::vector{1});
  });
  d.run("ab", 0, [](member& m) {
    CHECK(m.resume() == 4);
    m.save_at(5);
    m.save_at(6);
  });
  for (auto const site : {'a', 'b'}) CHECK(fs::is_empty(d[site] / "interrupted"));
}

TEST_CASE("sites save after they have regrouped apart, and after a newcomer has joined") {
  disks const d;
  mortal_job first(1), second(1), again(3);
  std::vector<checkpoint_set> apart(2);
  d.run("abc", 0, [&](member& m) {
    m.save_at(2);
    m.train(3);
    m.die_after(0);
    CHECK(raises<peer_error>([&] { m.train(6); }, {}));
    std::optional<member> alone;
    if (m.rank < 2) {
      alone.emplace(m.rank == 0 ? first : second, 0, 0, d["ab"[m.rank]]).take_over(&m);
      alone->save_at(6);
      apart[at(m.rank)] = alone->folder.sets().back();
    }
    member next(again, m.rank, 0, d["abd"[m.rank]]);
    next.take_over(m.rank == 0 ? &alone.value() : nullptr);
    next.save_at(7);
    next.save_at(8);
  });
  CHECK(apart[0] != apart[1]);
  CHECK(checkpoint_directory(d['b'] / "superseded").sets().back() == apart[1]);
  CHECK(d.steps('d') == step_list{7, 8});
  for (auto const site : {'a', 'b'}) CHECK((d.files(site) == d.files('d')));
}

TEST_CASE("the choice of disks is checked") {
  disks const d;
  auto const neither = std::bit_cast<checkpoint_disk>(2);
  CHECK(rejects([&] { checkpoint_directory(d['a'], 1, neither); }, {"disk"}));
  d.run("ab", 0, [&](member& m) {
    auto const own = d["ab"[m.rank]];
    if (m.rank == 1) m.folder = checkpoint_directory(own);
    CHECK(rejects([&] { m.load(); }, {"only some ranks pass checkpoint_disk::per_site"}));
    CHECK(rejects([&] { m.save_at(1); }, {"only some ranks pass checkpoint_disk::per_site"}));
    m.folder = checkpoint_directory(own);
    CHECK(raises<checkpoint_error>([&] { m.save(); }, {"or pass checkpoint_disk::per_site"}));
  });
  d.run("b", 0, [](member& m) { m.save_at(1); });
  d.run("ab", 0, [](member& m) {
    CHECK(raises<checkpoint_error>([&] { m.save_at(2); }, {"another training"}));
  });
}

//! Returns the bytes of files that the ranks have received. Rank r's file has 100 r bytes, of which
//! it claims `excess` more than there are.
std::int64_t spread_files(disks const& d, std::string_view sites, std::size_t round_bytes,
                          int excess = 0) {
  std::atomic<std::int64_t> received = 0;
  checkpoint_set const set{1, 1, 1, static_cast<int>(sites.size())};
  thread_backend::ranks(set.ranks, [&](thread_communicator& threads) {
    counting_communicator comm(threads);
    int const rank = comm.rank();
    auto net = detail::network_of_ranks({"test", rank, set.ranks}, host_context{}, comm);
    net.round_bytes = round_bytes;
    detail::site_folders const folders(net, d[sites[at(rank)]], 7);
    {
      std::ofstream out(folders.folder() / detail::checkpoint_file_name(set, rank));
      for (int i = 0; i < 100 * rank; ++i) out.put(static_cast<char>(i + rank));
    }
    if (excess == 0) {
      folders.complete(set, nullptr);
    } else {
      std::vector<detail::site_file> const files{{set, 100 + excess, 1, 1}};
      CHECK(raises<checkpoint_error>([&] { static_cast<void>(folders.spread(files)); },
                                     {"cannot read"}));
    }
    CHECK(comm.exchanges.bytes <= comm.exchanges.calls * static_cast<std::int64_t>(round_bytes));
    received += comm.exchanges.bytes;
  });
  return received;
}

TEST_CASE("each file crosses to each other site once, in rounds") {
  for (std::size_t const round_bytes : {15U, 104U, 5000U}) {
    disks const d;
    CHECK(spread_files(d, "abaca", round_bytes) == 2 * (1000 + 5 * detail::copy_hash_bytes));
    CHECK(d.files('a').size() == 5);
    for (auto const site : {'b', 'c'}) CHECK((d.files(site) == d.files('a')));
  }
  CHECK(spread_files({}, "aaa", 64) == 0);
}

TEST_CASE("a long copy begins with a short stage, and all ranks meet after each") {
  disks const d;
  checkpoint_set const set{1, 1, 1, 4};
  std::string content(at(7 * detail::copy_pace::fewest_bytes), ' ');
  for (std::size_t i = 0; i < content.size(); ++i) content[i] = static_cast<char>(i % 251);
  mortal_job job(4, 2);
  std::array<std::vector<std::int64_t>, 4> stages;
  thread_backend::ranks(4, [&](thread_communicator& threads) {
    int const rank = threads.rank();
    fuse life;
    auto ranks = job.by_nodes(rank, life);
    auto net = detail::network_of_nodes({"test", rank, 4}, host_context{}, ranks);
    net.exchange = [&, exchange = net.exchange](auto where, auto const& traffic,
                                                auto const&... rest) {
      stages[at(rank)].push_back(traffic.out.empty() ? 0 : traffic.out[0].length);
      exchange(where, traffic, rest...);
    };
    detail::site_folders const folders(net, d["aabb"[rank]], 7);
    if (rank == 0) std::ofstream(d['a'] / detail::checkpoint_file_name(set, 0)) << content;
    std::vector<detail::site_file> const files{{set, std::ssize(content), 0, 0}};
    static_cast<void>(folders.spread(files));
  });
  CHECK(stages[0].at(0) == detail::copy_pace::fewest_bytes);
  CHECK(stages[0].size() >= 3);
  CHECK(stages[1] == std::vector<std::int64_t>(stages[0].size()));  // Rank 1 has nothing to send.
  CHECK((d.files('b') == d.files('a')));
}

TEST_CASE("a file that its sender cannot read to the end does not appear at other sites") {
  disks const d;
  spread_files(d, "ab", 64, 1);
  CHECK(d.files('a').size() == 1);
}

}  // namespace
}  // namespace scape::testing::sites
