// SPDX-License-Identifier: Apache-2.0
#include <doctest/doctest.h>

#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>
#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <limits>
#include <map>
#include <random>
#include <span>
#include <sstream>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>
#include <scape/layout.hpp>
#include <scape/optim/sparse_optimizer.hpp>

#include "support/collective_checks.hpp"
#include "support/raises.hpp"
#include "support/temporary_folder.hpp"
#include "support/thread_backend.hpp"
#include "support/trainee.hpp"
#include "support/warning_log.hpp"

namespace scape::testing {
namespace {

namespace fs = std::filesystem;

std::vector<std::int64_t> steps_in(checkpoint_directory const& folder) {
  std::vector<std::int64_t> steps;
  for (auto const& set : folder.sets()) steps.push_back(set.step);
  return steps;
}

std::string content_of(fs::path const& file) {
  std::ostringstream content;
  content << std::ifstream(file, std::ios::binary).rdbuf();
  return content.str();
}
void write(fs::path const& file, std::string const& content) {
  fs::remove(file);  // some file systems flush a file that is made shorter
  std::ofstream(file, std::ios::binary) << content;
}
std::map<std::string, std::string> files_in(fs::path const& folder) {
  std::map<std::string, std::string> files;
  for (auto const& entry : fs::directory_iterator(folder)) {
    if (entry.is_directory()) continue;
    files[entry.path().filename().string()] = content_of(entry.path());
  }
  return files;
}

//! Returns the contents of all files below `folder`, and an empty text for each subfolder.
std::map<fs::path, std::string> tree_of(fs::path const& folder) {
  std::map<fs::path, std::string> tree;
  for (auto const& entry : fs::recursive_directory_iterator(folder))
    tree[entry.path()] = entry.is_directory() ? "" : content_of(entry.path());
  return tree;
}

template <class Rule>
using thread_trainee = trainee<Rule, thread_communicator>;

//! Saves on every rank, and then rank `dead` has no file.
void save_without(int dead, thread_trainee<adams>& r, fs::path const& folder) {
  auto const before = files_in(folder);
  r.save();
  for (auto const& [name, content] : files_in(folder)) {
    bool const own = name.find("rank-" + std::to_string(dead)) != name.npos;
    if (r.rank == dead && own && !before.contains(name)) fs::remove(folder / name);
  }
}
using lone_trainee = trainee<adamw, self_communicator>;

TEST_CASE("the newest complete set continues the training, with any number of ranks") {
  temporary_folder const place;
  auto const path = place.path / "deeper";
  checkpoint_directory const folder(path);
  std::vector<optimizer_state> at_six(3), at_nine(3);
  CHECK(folder.sets().empty());
  CHECK_FALSE(folder.newest());
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {300, 3}, path);
    CHECK_FALSE(r.load());
    r.train_and_save(6);
    at_six[at(comm.rank())] = r.state();
    r.train(9);
    at_nine[at(comm.rank())] = r.state();
  });
  CHECK(steps_in(folder) == std::vector<std::int64_t>{5, 6});
  auto const newest = *folder.newest();
  CHECK(newest.run == 1);
  CHECK(newest.ranks == 3);

  thread_backend::ranks(3, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {300, 3}, path);
    auto const loaded = r.load();
    REQUIRE(loaded);
    CHECK(loaded->set == newest);
    CHECK(loaded->passed_over.empty());
    CHECK(r.state() == at_six[at(comm.rank())]);
    r.train(9);
    CHECK(r.state() == at_nine[at(comm.rank())]);
  });
  layout const uneven(300, 3, layout_options{.boundaries = {0, 1, 90, 300}});
  for (auto const& l : {layout(300, 1), layout(300, 2), layout(300, 5), uneven}) {
    thread_backend::ranks(l.shards(), [&](thread_communicator& comm) {
      thread_trainee<adamw> r(comm, l, path);
      CHECK(r.load()->set == newest);
      CHECK(same_bits(r.weights, at_six[0].weights));
      r.train(9);
    });
  }
  thread_backend::ranks(2, [&](thread_communicator& comm) {  // and goes on saving
    thread_trainee<adamw> r(comm, {300, 2}, path);
    REQUIRE(r.load());
    r.train_and_save(9);
  });
  CHECK(steps_in(folder) == std::vector<std::int64_t>{8, 9});
  CHECK(folder.newest()->run == 2);
  CHECK(files_in(path).size() == 2 * 2);
}

TEST_CASE("a training goes back to a step that others have too") {
  temporary_folder const place;
  checkpoint_directory const folder(place.path);
  optimizer_state at_five[2];
  auto const run = [&](auto const& body) {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adams> r(comm, {100, 2}, place.path);
      body(r);
    });
  };
  run([&](auto& r) {
    r.train_and_save(5);
    at_five[r.rank] = r.state();
    r.train_and_save(6);
  });
  warning_log const log;
  write(folder.path({1, 7, 5, 2}, 0) += ".tmp", "A killed process has left this.");
  auto const before = tree_of(place.path);
  run([&](auto& r) {
    CHECK(r.load(5)->set.step == 5);
    CHECK(r.state() == at_five[r.rank]);
  });
  CHECK(warning_log::count("the files of step 6") == 1);
  run([&](auto& r) { CHECK_FALSE(r.load(4)); });
  run([&](auto& r) { CHECK(r.load()->set.step == 6); });
  CHECK((tree_of(place.path) == before));

  checkpoint_directory const superseded(place.path / "superseded");
  auto const abandoned = folder.sets().back();
  run([&](auto& r) {
    CHECK(r.load(5)->set.step == 5);
    r.train_and_save(6);
  });
  CHECK(steps_in(folder) == std::vector<std::int64_t>{5, 6});
  CHECK(superseded.sets() == std::vector{abandoned});
  run([&](auto& r) {  // and if others have none
    CHECK_FALSE(r.load(4));
    r.train_and_save(3);
  });
  CHECK(steps_in(folder) == std::vector<std::int64_t>{2, 3});
  CHECK(steps_in(superseded) == std::vector<std::int64_t>{5, 6, 6});
}

TEST_CASE("what is being saved can be loaded") {
  temporary_folder const place;
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {100, 2}, place.path);
    r.train_and_save(2);
    r.train(3);
    if (comm.rank() == 1) std::this_thread::sleep_for(std::chrono::milliseconds(100));
    r.save();
    CHECK(r.load()->set.step == 3);
  });
}

TEST_CASE("a rank that saves alone is an error, not a set that nobody can load") {
  temporary_folder const place;
  auto const alone = [&] {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adams> r(comm, {100, 2}, place.path);
      CHECK_FALSE(r.load());
      for (int t = 1; t < 4; ++t) {
        r.train(t);
        if (comm.rank() == 0) r.save();
      }
    });
  };
  CHECK(raises<scape::error>(alone, {"every rank must start the same operations"}));
}

TEST_CASE("what a rank that died has left of a set is no checkpoint, and goes in time") {
  temporary_folder const place;
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {100, 2}, place.path);
    r.train_and_save(3);
    r.train(4);
    save_without(1, r, place.path);
  });
  auto const before = files_in(place.path);
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {100, 2}, place.path);
    auto const loaded = r.load().value();
    CHECK(loaded.set.step == 3);
    CHECK(loaded.passed_over.find(".step-4.rank-1-of-2.scape") != std::string::npos);
    CHECK(files_in(place.path) == before);
    r.train(4);
    save_without(0, r, place.path);  // does not complete the other run's set
  });
  CHECK(steps_in(checkpoint_directory(place.path)) == std::vector<std::int64_t>{3});
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {100, 2}, place.path);
    REQUIRE(r.load());
    r.train_and_save(6);
  });
  CHECK(files_in(place.path).size() == 2 * 2);
}

//! A random damage that leaves no file as it was.
void damage(std::string& content, std::mt19937& random) {
  auto const below = [&](std::size_t n) { return random() % n; };
  auto const before = content;
  switch (below(6)) {
    case 0:
      content.resize(below(content.size()));
      break;
    case 1:
      content.append(1 + below(20), static_cast<char>(below(256)));
      break;
    case 2: {  // blocks change places
      auto const length = 1 + below(content.size() / 2);
      auto const first = below(content.size() - 2 * length + 1);
      std::swap_ranges(content.begin() + static_cast<std::ptrdiff_t>(first),
                       content.begin() + static_cast<std::ptrdiff_t>(first + length),
                       content.begin() + static_cast<std::ptrdiff_t>(first + length));
      break;
    }
    case 3:  // the signs of two to four words, counted from the end
      for (auto left = 2 + below(3), word = below(20); left > 0; --left, word += 1 + below(20)) {
        content[content.size() - 1 - 8 * word] ^= '\x80';
      }
      break;
    default:
      for (auto left = 1 + below(4); left > 0; --left) {
        content[below(content.size())] ^= static_cast<char>(1U << below(8));
      }
  }
  if (content == before) content.back() ^= '\1';
}

template <class Rule>
void check_damages(int ranks, int ranks_before, int count) {
  temporary_folder const place;
  thread_backend::ranks(ranks_before, [&](thread_communicator& comm) {
    thread_trainee<Rule> r(comm, {300, ranks_before}, place.path);
    r.train(4);
    r.save();
  });
  auto const good = files_in(place.path);
  thread_backend::ranks(ranks, [&](thread_communicator& comm) {
    thread_trainee<Rule> r(comm, {300, ranks}, place.path);
    r.train(2);
    auto const before = r.state();
    std::mt19937 random(7);
    int refused = 0;
    for (int i = 0; i < count; ++i) {
      auto const victim =
          std::next(good.begin(), static_cast<std::ptrdiff_t>(random() % good.size()));
      auto content = victim->second;
      damage(content, random);
      if (comm.rank() == 0) write(place.path / victim->first, content);
      meet(comm);
      refused +=
          raises<checkpoint_error>([&] { return r.load(); }, {"no checkpoint can be used"}) ? 1 : 0;
      if (comm.rank() == 0) write(place.path / victim->first, victim->second);
    }
    CHECK(refused == count);
    CHECK(r.state() == before);
    meet(comm);
    CHECK(r.load()->set.step == 4);
  });
}

TEST_CASE("2000 random damages are refused and change nothing") {
  check_damages<adamw>(1, 1, 800);
  check_damages<adams>(2, 2, 400);
  check_damages<adamw>(1, 3, 400);
  check_damages<adams>(3, 2, 400);
}

TEST_CASE("a damaged set is passed over for an older one, on all ranks, and said so") {
  temporary_folder const place;
  std::vector<optimizer_state> at_five(3);
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {300, 3}, place.path);
    r.train_and_save(5);
    at_five[at(comm.rank())] = r.state();
    r.train_and_save(6);
  });
  checkpoint_directory const folder(place.path);
  auto const last = *folder.newest();
  auto const name = folder.path(last, 1);
  auto content = content_of(name);
  content[content.size() - 100] ^= '\x80';
  write(name, content);
  warning_log const log;
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {300, 3}, place.path);
    auto const loaded = r.load();
    REQUIRE(loaded);
    CHECK(loaded->set.step == 5);
    CHECK(loaded->passed_over.find(name.string()) != std::string::npos);
    CHECK(loaded->passed_over.find("[rank 1 of 3]: '" + name.string() +
                                   "': the checksum does not match") != std::string::npos);
    CHECK(r.state() == at_five[at(comm.rank())]);
    r.train(6);
    r.save();  // with one good set to keep, which is not the newest one
    CHECK(fs::exists(folder.path(loaded->set, comm.rank())));
  });
  CHECK(warning_log::count(name.string()) == 1);
  CHECK(steps_in(folder) == std::vector<std::int64_t>{5, 6});
  CHECK(checkpoint_directory(place.path / "superseded").sets() == std::vector{last});
  thread_backend::ranks(3, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {300, 3}, place.path);
    CHECK(r.load()->set.run == 2);
    r.train_and_save(8);
  });
  CHECK(steps_in(folder) == std::vector<std::int64_t>{7, 8});
}

TEST_CASE("ranks that see different folders are told so") {
  temporary_folder const place, other;
  self_communicator self;
  lone_trainee alone(self, {100, 1}, place.path);
  alone.train_and_save(1);
  for (int const seeing : {0, 1}) {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adamw> r(comm, {100, 2}, comm.rank() == seeing ? place.path : other.path);
      CHECK(raises<checkpoint_error>(
          [&] { return r.load(); },
          {seeing == 0 ? "No such file or directory" : "rank 0 sees none"}));
    });
  }
}

TEST_CASE("two trainings in one folder make no common set, and lose none") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee a(self, {100, 1}, place.path), b(self, {100, 1}, place.path);
  CHECK_FALSE(a.load());
  CHECK_FALSE(b.load());
  a.train_and_save(2);
  b.train(1);
  auto const before = files_in(place.path);
  CHECK(before.size() == 2);
  CHECK(raises<checkpoint_error>([&] { b.save(); },
                                 {"checkpoint_directory::save [rank 0 of 1]", "another training"}));
  lone_trainee late(self, {100, 1}, place.path);
  late.train(5);
  CHECK(raises<checkpoint_error>([&] { late.save(); }, {"another training", "go on from it"}));
  CHECK(files_in(place.path) == before);

  // A job that has saved since the other's load keeps the folder.
  CHECK(late.load()->set.step == 2);
  a.train_and_save(3);
  CHECK(raises<checkpoint_error>([&] { late.train_and_save(3); }, {"another training", "run-1-"}));
  a.train_and_save(4);

  // Otherwise, who continues takes over, and the other cannot come back by beginning a new run.
  CHECK(late.load()->set.step == 4);
  late.train_and_save(5);
  auto const taken = tree_of(place.path);
  for (int const step : {4, 5, 5}) {
    a.train(step);
    CHECK(raises<checkpoint_error>([&] { a.save(); }, {"another training", "run-2-"}));
  }
  CHECK((tree_of(place.path) == taken));

  // Ranks of two trainings, one file each.
  temporary_folder const shared;
  std::map<std::string, std::string> files;
  for (int const saving : {0, 1}) {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adams> r(comm, {100, 2}, shared.path);
      CHECK_FALSE(r.load());
      r.train(1);
      save_without(1 - saving, r, shared.path);
    });
    files.merge(files_in(shared.path));
    write(shared.path / "first-save-in-progress", "");  // as a rank that died leaves it
  }
  CHECK(files.size() == 2);
  for (auto const& [name, content] : files) write(shared.path / name, content);
  CHECK(checkpoint_directory(shared.path).sets().empty());
}

TEST_CASE("of two jobs that begin to save at the same moment, at most one writes") {
  for (int round = 0; round < 20; ++round) {
    temporary_folder const place;
    std::atomic<int> writers = 0;
    thread_backend::ranks(2, [&](thread_communicator& both) {
      self_communicator self;
      lone_trainee r(self, {100, 1}, place.path);
      CHECK_FALSE(r.load());
      r.train(1);
      meet(both);
      if (message_of<checkpoint_error>([&] { r.save(); }).empty()) ++writers;
    });
    CHECK(writers <= 1);
    CHECK(std::ssize(files_in(place.path)) == writers);
  }
}

TEST_CASE("every rank finds the whole set as soon as its save returns") {
  temporary_folder const place;
  thread_backend::ranks(8, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {800, 8}, place.path);
    for (int step = 1; step <= 5; ++step) {
      r.train_and_save(step);
      CHECK(r.folder.newest().value_or(checkpoint_set{}).step == step);
    }
  });
}

TEST_CASE("a set that others complete after a load is theirs") {
  temporary_folder const place;
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {100, 2}, place.path);
    r.train_and_save(1);
  });
  checkpoint_directory const folder(place.path);
  auto const theirs = *folder.newest();
  auto const late = folder.path(theirs, 1);
  auto const content = content_of(late);
  fs::remove(late);
  write(place.path / "first-save-in-progress", "");
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  CHECK_FALSE(r.load());
  write(late, content);
  r.train_and_save(4);
  CHECK(checkpoint_directory(place.path / "superseded").sets() == std::vector{theirs});
}

TEST_CASE("a failed first save leaves an empty folder, a lost file does not") {
  temporary_folder const place;
  auto const run = [&](auto const& body) {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adams> r(comm, {100, 2}, place.path);
      body(r);
    });
  };
  run([&](auto& r) {
    r.train(1);
    auto ctx = r.ctx;
    if (r.rank == 1) ctx.scratch = {};  // makes this rank's save fail
    CHECK(rejects([&] { r.folder.save(ctx, r.optimizer, r.weights); }, {"scratch"}) ==
          (r.rank == 1));
  });
  CHECK(files_in(place.path).size() == 2);  // rank 0's file and the marker
  run([&](auto& r) {
    CHECK_FALSE(r.load());
    r.train_and_save(1);
  });
  checkpoint_directory const folder(place.path);
  auto const lost = folder.path(folder.newest().value(), 1);
  fs::remove(lost);
  run([&](auto& r) {
    CHECK(raises<checkpoint_error>([&] { return r.load(); },
                                   {lost.filename().string(), "is missing"}));
  });
  CHECK(files_in(place.path).size() == 1);
}

TEST_CASE("checkpoint files that belong to no set are an error, other files are not") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  for (auto const* name : {"epoch-3.scape", "run-1-2.step-9.rank-0-of-1.scape.gz"}) {
    write(place.path / name, "state");
    CHECK(raises<checkpoint_error>([&] { return r.load(); }, {name, "unknown name"}));
    fs::remove(place.path / name);
  }
  auto const link = r.folder.path({1, 9, 2, 1}, 0);
  fs::create_symlink(place.path / "unmounted", link);
  CHECK(raises<checkpoint_error>([&] { return r.load(); }, {"not a regular file"}));
  fs::remove(link);
  write(place.path / "train.log", "text");
  CHECK_FALSE(r.load());
}

TEST_CASE("a training goes on saving after a load that failed") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  r.train_and_save(1);
  auto const name = r.folder.path(*r.folder.newest(), 0);
  auto const content = content_of(name);
  write(name, "damaged");
  CHECK(raises<checkpoint_error>([&] { return r.load(); }, {name.string(), "ends early"}));
  write(name, content);
  r.train_and_save(3);
  CHECK(steps_in(r.folder) == std::vector<std::int64_t>{2, 3});
}

TEST_CASE("ranks with empty folders of their own are told so before they train") {
  temporary_folder const place;
  for (bool const load_first : {true, false}) {
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adamw> r(comm, {100, 2}, place.path / std::to_string(comm.rank()));
      CHECK(raises<checkpoint_error>(
          [&] { load_first ? static_cast<void>(r.load()) : r.save(); },
          {"rank 1 does not see what rank 0 writes", "give all ranks the same folder"}));
    });
  }
  CHECK(fs::is_empty(place.path / "0"));
}

TEST_CASE("ranks with folders of their own are told so also after rank 0 could not write") {
  temporary_folder const place;
  fs::create_symlink(place.path / "nowhere" / "run", place.path / "0");
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adamw> r(comm, {100, 2}, place.path / std::to_string(comm.rank()));
    CHECK(raises<checkpoint_error>([&] { r.save(); }, {(place.path / "0").string()}));
    if (comm.rank() == 0) fs::remove(place.path / "0");
    CHECK(raises<checkpoint_error>([&] { r.save(); }, {"rank 1 does not see what rank 0 writes"}));
  });
}

TEST_CASE("a training that goes back begins a new run, also where a rank's last save failed") {
  for (bool const fails : {false, true}) {
    temporary_folder const place;
    thread_backend::ranks(2, [&](thread_communicator& comm) {
      thread_trainee<adamw> r(comm, {100, 2}, place.path);
      r.train_and_save(4);
      auto const four = r.saved();
      auto const weights = r.weights;
      auto next = *r.folder.newest();
      next.step = 6;
      r.train_and_save(5);
      r.train(6);
      bool const here = fails && comm.rank() == 1;
      if (here) fs::create_directory(r.folder.path(next, 1));  // no file can take its place
      CHECK(raises<checkpoint_error>([&] { r.save(); }, {"cannot write"}) == here);
      r.load(four);
      r.weights = weights;
      r.train(5);
      r.save();
      r.save();  // for all the folder knows, another state of the same step
    });
    auto const newest = *checkpoint_directory(place.path).newest();
    CHECK(newest.run == 3);
    CHECK(newest.step == 5);
    thread_backend::ranks(1, [&](thread_communicator& comm) {
      thread_trainee<adamw> r(comm, {100, 1}, place.path);
      CHECK(r.load()->set == newest);
    });
  }
}

TEST_CASE("a training that goes back without a load keeps its later sets") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  r.train(1);
  auto const state = r.saved();
  auto const weights = r.weights;
  r.train_and_save(4);
  auto const later = r.folder.sets();
  r.load(state);
  r.weights = weights;
  warning_log const log;
  r.train_and_save(5);
  CHECK(steps_in(r.folder) == std::vector<std::int64_t>{4, 5});
  CHECK(checkpoint_directory(place.path / "superseded").sets() == later);
  CHECK(warning_log::count("the files of step 3 and step 4") == 1);
}

TEST_CASE("a file that claims more ranks than any job has does not stop a load") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  r.train_and_save(1);
  fs::create_directory(place.path / "interrupted");
  for (int const ranks : {max_shards, std::numeric_limits<int>::max()}) {
    write(checkpoint_directory(place.path / "interrupted").path({1, 9, 5, ranks}, 0), "");
    CHECK(r.load().value().set.step == 1);
  }
}

TEST_CASE("a skipped step between two saves makes two sets") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {50, 1}, place.path);
  r.train_and_save(2);
  r.step(std::vector<float>(50, std::numeric_limits<float>::infinity()));
  r.save();
  CHECK(r.optimizer.report(r.ctx).skipped_steps == 1);
  CHECK(steps_in(r.folder) == std::vector<std::int64_t>{2, 3});
}

TEST_CASE("what cannot become a set any more goes before the next file is written") {
  temporary_folder const place;
  thread_backend::ranks(2, [&](thread_communicator& comm) {
    thread_trainee<adams> r(comm, {100, 2}, place.path);
    r.train_and_save(2);
    auto now = r.folder.newest().value();
    for (now.step = 3; now.step < 9; ++now.step) {  // rank 1 cannot save for a while
      r.train(now.step);
      if (r.rank == 0) {
        r.save();
        continue;
      }
      auto const taken = r.folder.path(now, 1);
      fs::create_directory(taken);
      CHECK_THROWS_AS(r.save(), checkpoint_error);
      fs::remove(taken);
    }
  });
  CHECK(files_in(place.path).size() <= 2 * 2 + 1);
  CHECK(steps_in(checkpoint_directory(place.path)).back() == 2);
}

TEST_CASE("files carry the identity that their names say") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  r.train_and_save(1);
  auto const set = *r.folder.newest();
  for (auto const change : {+[](checkpoint_set& s) { ++s.run; }, +[](checkpoint_set& s) { ++s.id; },
                            +[](checkpoint_set& s) { ++s.step; }}) {
    auto other = set;
    change(other);
    fs::rename(r.folder.path(set, 0), r.folder.path(other, 0));
    lone_trainee next(self, {100, 1}, place.path);
    CHECK(
        raises<checkpoint_error>([&] { return next.load(); }, {"another one than its name says"}));
    fs::rename(r.folder.path(other, 0), r.folder.path(set, 0));
  }
}

TEST_CASE("half-written files go when nobody writes them, and links are not followed") {
  temporary_folder const place, elsewhere;
  checkpoint_directory const folder(place.path);
  auto const left = folder.path({1, 5, 6, 2}, 1).string() + ".tmp",
             written = folder.path({1, 5, 7, 2}, 1).string() + ".tmp",
             link = folder.path({1, 5, 8, 2}, 1).string() + ".tmp";
  write(left, "half a file");
  write(written, "half a file");
  int const writer = ::open(written.c_str(), O_WRONLY | O_CLOEXEC);
  REQUIRE(writer >= 0);
  REQUIRE(::flock(writer, LOCK_EX) == 0);
  auto const target = elsewhere.path / "precious";
  write(target, "precious");
  fs::create_symlink(target, link);
  self_communicator self;
  lone_trainee r(self, {100, 1}, place.path);
  CHECK_FALSE(r.load());
  r.train_and_save(1);
  CHECK_FALSE(fs::exists(left));
  CHECK_FALSE(fs::is_symlink(link));
  CHECK(fs::exists(written));
  ::close(writer);
  r.train_and_save(2);
  CHECK_FALSE(fs::exists(written));

  auto next = *folder.newest();
  ++next.step;
  fs::create_symlink(target, folder.path(next, 0).string() + ".tmp");
  r.train_and_save(3);
  CHECK(content_of(target) == "precious");
  CHECK(*folder.newest() == next);
  CHECK(fs::is_regular_file(fs::symlink_status(folder.path(next, 0))));
  CHECK(files_in(place.path).size() == 2);
}

TEST_CASE("a file may have been moved and linked to") {
  temporary_folder const place, elsewhere;
  self_communicator self;
  lone_trainee(self, {100, 1}, place.path).train_and_save(1);
  auto const file = place.path / files_in(place.path).begin()->first;
  auto const moved = elsewhere.path / "moved";
  fs::rename(file, moved);
  fs::create_symlink(moved, file);
  CHECK(lone_trainee(self, {100, 1}, place.path).load());
}

TEST_CASE("names that save() does not give are no checkpoints") {
  temporary_folder const place;
  self_communicator self;
  lone_trainee r(self, {50, 1}, place.path);
  r.train_and_save(2);
  for (auto const* name :
       {"run-1-2.step-007.rank-0-of-1.scape", "run-1-2.step-9.rank-00-of-1.scape",
        "run-1-2.step-9.rank-0-of-1.scape.tmp", "run-1-2.step-9.rank-0-of-2.scape",
        "run-1-2.step-99999999999999999999.rank-0-of-1.scape", "step-09.rank-0-of-1.scape",
        "run-0-0.step-9.rank-0-of-1.scape", "run-9223372036854775807-1.step-1.rank-0-of-1.scape",
        "run--3-1.step-1.rank-0-of-1.scape"}) {
    write(place.path / name, "foreign");
  }
  CHECK(steps_in(r.folder) == std::vector<std::int64_t>{1, 2});
  write(place.path / "run-9007199254740992-1.step-1.rank-0-of-2.scape", "the last that can be");
  lone_trainee next(self, {50, 1}, place.path);
  CHECK(raises<checkpoint_error>([&] { return next.load(); }, {"after which none can come"}));
  CHECK(raises<checkpoint_error>([&] { next.save(); }, {"after which none can come"}));
}

TEST_CASE("another model and folders that cannot be used are reported") {
  temporary_folder const place;
  CHECK(rejects([&] { checkpoint_directory(place.path, 0); }, {"keep is 0"}));
  self_communicator self;
  lone_trainee r(self, {50, 1}, place.path), other(self, {51, 1}, place.path);
  r.train_and_save(1);
  CHECK(rejects(
      [&] { r.folder.save(r.ctx, r.optimizer, std::span<float const>(r.weights).first(3)); },
      {"3", "50"}));
  CHECK(raises<checkpoint_error>(
      [&] { return other.load(); },
      {"checkpoint_directory::load [rank 0 of 1]", "n in the file is 50, expected 51"}));

  write(place.path / "file", "not a folder");
  lone_trainee nowhere(self, {50, 1}, place.path / "file" / "deeper");
  for (auto const& use :
       {+[](lone_trainee& t) { t.save(); }, +[](lone_trainee& t) { static_cast<void>(t.load()); },
        +[](lone_trainee& t) { static_cast<void>(t.folder.sets()); }}) {
    CHECK(raises<checkpoint_error>([&] { use(nowhere); },
                                   {"checkpoint_directory::", "cannot read", "Not a directory"}));
  }
}

}  // namespace
}  // namespace scape::testing
