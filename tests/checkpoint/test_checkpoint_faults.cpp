// SPDX-License-Identifier: Apache-2.0

// Calls to the file system that fail, or that a process does not survive.

#include <doctest/doctest.h>

#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstddef>
#include <filesystem>
#include <functional>
#include <limits>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>
#include <scape/layout.hpp>

#include "support/temporary_folder.hpp"
#include "support/trainee.hpp"

namespace {

enum class strike { fails, kills };

// Calls before the one that is struck, and what happens to it.
constexpr int never = std::numeric_limits<int>::max();
std::atomic<int> reads_left = never, writes_left = never;
strike effect = strike::fails;

bool struck(std::atomic<int>& left) {
  if (left == never || left-- != 0) return false;
  if (effect == strike::kills) std::raise(SIGKILL);
  errno = EIO;
  return true;
}
template <class F>
F* next(F* /*type*/, char const* name) {
  return reinterpret_cast<F*>(dlsym(RTLD_NEXT, name));
}

}  // namespace

// These come before the C library's, for the C++ library too.
extern "C" {
DIR* fdopendir(int file) {
  return struck(reads_left) ? nullptr : next(fdopendir, "fdopendir")(file);
}
dirent* readdir(DIR* folder) {
  return struck(reads_left) ? nullptr : next(readdir, "readdir")(folder);
}
ssize_t read(int file, void* to, std::size_t count) {
  return struck(reads_left) ? -1 : next(read, "read")(file, to, count);
}
int lstat(char const* name, struct stat* status) noexcept {
  return struck(reads_left) ? -1 : next(lstat, "lstat")(name, status);
}
ssize_t write(int file, void const* from, std::size_t count) {
  return struck(writes_left) ? -1 : next(::write, "write")(file, from, count);
}
int fsync(int file) { return struck(writes_left) ? -1 : next(fsync, "fsync")(file); }
int rename(char const* from, char const* to) noexcept {
  return struck(writes_left) ? -1 : next(rename, "rename")(from, to);
}
int unlink(char const* name) noexcept {
  return struck(writes_left) ? -1 : next(unlink, "unlink")(name);
}
}

namespace scape::testing {
namespace {

using lone_trainee = trainee<adamw, self_communicator>;

void save(lone_trainee& r) { r.train_and_save(4); }
void load(lone_trainee& r) { static_cast<void>(r.load()); }
void resume(lone_trainee& r) {
  load(r);
  r.train_and_save(4);
}

//! Calls use(rank) of a training that has saved three steps, or of the same started anew, while
//! something is wrong. Returns whether it threw a checkpoint_error. Then the three sets are still
//! there, otherwise the newest two; and the training continues from the newest one.
template <class Wrong>
bool survives(void (&use)(lone_trainee&), Wrong const& wrong) {
  temporary_folder const place;
  self_communicator self;
  layout const l(200, 1);
  lone_trainee trained(self, l, place.path, 2), fresh(self, l, place.path, 2);
  trained.train_and_save(3);
  auto const before = trained.folder.sets();
  bool noticed = false;
  wrong([&] {
    try {
      use(&use == &save ? trained : fresh);
    } catch (checkpoint_error const&) {
      noticed = true;
    }
  });
  auto const after = trained.folder.sets();
  CHECK(
      std::includes(after.begin(), after.end(), before.begin() + (noticed ? 0 : 1), before.end()));
  lone_trainee next(self, l, place.path);
  CHECK(next.load()->set == after.back());
  return noticed;
}

TEST_CASE("a folder or a file that cannot be read to its end costs no checkpoint") {
  for (auto* const use : {&save, &load, &resume}) {
    int failures = 0;
    for (bool reached = true; reached;) {
      bool const noticed = survives(*use, [&](auto const& run) {
        reads_left = failures;
        run();
        reached = reads_left < 0;
        reads_left = never;
      });
      CHECK(noticed == reached);
      failures += reached ? 1 : 0;
    }
    CHECK(failures >= 4);
  }
}

TEST_CASE("too few file descriptors cost no checkpoint") {
  rlimit limit{};
  REQUIRE(::getrlimit(RLIMIT_NOFILE, &limit) == 0);
  int const first_free = ::open("/dev/null", O_RDONLY | O_CLOEXEC);
  REQUIRE(first_free >= 0);
  ::close(first_free);
  for (auto* const use : {&save, &load, &resume}) {
    int failures = 0;
    for (rlim_t free = 0; free < 6; ++free) {
      failures += survives(*use, [&](auto const& run) {
        rlimit const few{static_cast<rlim_t>(first_free) + free, limit.rlim_max};
        REQUIRE(::setrlimit(RLIMIT_NOFILE, &few) == 0);
        run();
        REQUIRE(::setrlimit(RLIMIT_NOFILE, &limit) == 0);
      });
    }
    CHECK(failures > 0);
    CHECK(failures < 4);
  }
}

TEST_CASE("a save that cannot write leaves the sets before") {
  bool reached = true;
  int failures = 0;
  for (int call = 0; reached; ++call) {
    temporary_folder const place;
    self_communicator self;
    lone_trainee r(self, {200, 1}, place.path);
    r.train_and_save(3);
    auto const before = r.folder.sets();
    writes_left = call;
    bool failed = false;
    try {
      save(r);
    } catch (checkpoint_error const&) {
      failed = true;
    }
    reached = writes_left < 0;
    writes_left = never;
    auto const sets = r.folder.sets();
    CHECK((!failed || std::includes(sets.begin(), sets.end(), before.begin(), before.end())));
    CHECK(sets.size() >= 2);
    failures += failed ? 1 : 0;
    r.train_and_save(5);
    CHECK(r.folder.newest()->step == 5);
  }
  CHECK(failures >= 4);  // write, fsync, rename, and fsync of the folder
}

TEST_CASE("a training that is killed anywhere in a save continues to the same bits") {
  constexpr int steps = 4;
  using rank_type = trainee<adamw, thread_communicator>;
  layout const l(300, 2);
  auto const train = [&](std::filesystem::path const& place) {
    std::vector<optimizer_state> states(2);
    run_threads(2, [&](thread_communicator& comm) {
      rank_type r(comm, l, place);
      static_cast<void>(r.load());
      r.train_and_save(steps);
      states[at(comm.rank())] = r.state();
    });
    return states;
  };
  temporary_folder const undisturbed;
  auto const want = train(undisturbed.path);
  int kills = 0;
  for (auto* const left : {&reads_left, &writes_left}) {
    bool killed = true;
    for (int call = 0; killed; ++call) {
      temporary_folder const place;
      auto const child = ::fork();
      REQUIRE(child >= 0);
      if (child == 0) {
        effect = strike::kills;
        *left = call;
        train(place.path);
        ::_exit(0);
      }
      int status = 0;
      REQUIRE(::waitpid(child, &status, 0) == child);
      killed = WIFSIGNALED(status);
      CHECK((killed ? WTERMSIG(status) == SIGKILL : status == 0));
      CHECK(train(place.path) == want);
      for (auto const& entry : std::filesystem::directory_iterator(place.path)) {
        CHECK((entry.path().extension() == ".scape" || entry.is_directory()));
      }
      kills += killed ? 1 : 0;
    }
  }
  CHECK(kills >= 50);
}

}  // namespace
}  // namespace scape::testing
