// SPDX-License-Identifier: Apache-2.0

// These jobs survive failures, and recovery.sh checks how they end. The arguments select one:
//
//     regroups <weights>                regroups after each of ten failures, and measures leaks
//     killed <delay> <first> <second>   kills rank 1 in a step and rank 2 in the regroup, each
//                                       before its MPI_Isend of that number
//     unrecovered                       fails again after a recovery
//     stuck                             recovers without a rank that never calls MPI_Finalize
//     late, stopped                     recovers without a rank that exits long before the others,
//                                       after it has slept or was stopped beyond their timeout

#include <malloc.h>
#include <mpi.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cmath>
#include <csignal>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <memory>
#include <span>
#include <stdexcept>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <scape/comm/mpi.hpp>
#include <scape/detail/base/xxh64.hpp>
#include <scape/gather.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/regroup.hpp>

namespace {
std::atomic<int> sends_until_kill = 0;
}  // namespace

//! Replaces the library's function through MPI's profiling interface.
// NOLINTNEXTLINE(readability-identifier-naming): MPI's name
int MPI_Isend(void const* buf, int count, MPI_Datatype datatype, int dest, int tag, MPI_Comm comm,
              MPI_Request* request) {
  if (sends_until_kill > 0 && sends_until_kill.fetch_sub(1) == 1) std::raise(SIGKILL);
  return PMPI_Isend(buf, count, datatype, dest, tag, comm, request);
}

namespace {

using namespace std::chrono_literals;
using clock = std::chrono::steady_clock;

constexpr auto timeout = 3s;

void require(bool condition, char const* otherwise) {
  if (!condition) throw std::logic_error(otherwise);
}

int world_rank() {
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  return rank;
}

//! Connects all processes but the lost ones, which take no part in the call.
scape::mpi_communicator connect(std::vector<int> const& lost = {}) {
  MPI_Group world = MPI_GROUP_NULL, group = MPI_GROUP_NULL;
  MPI_Comm_group(MPI_COMM_WORLD, &world);
  MPI_Group_excl(world, static_cast<int>(lost.size()), lost.data(), &group);
  MPI_Comm survivors = MPI_COMM_NULL;
  MPI_Comm_create_group(MPI_COMM_WORLD, group, 0, &survivors);
  scape::mpi_communicator comm(survivors, {.deadline = timeout});
  MPI_Comm_free(&survivors);
  MPI_Group_free(&group);
  MPI_Group_free(&world);
  return comm;
}

//! Waits for all processes without occupying a core.
void meet() {
  MPI_Request request = MPI_REQUEST_NULL;
  MPI_Ibarrier(MPI_COMM_WORLD, &request);
  for (int met = 0; met == 0; std::this_thread::sleep_for(1ms))
    MPI_Test(&request, &met, MPI_STATUS_IGNORE);
}

struct job {
  scape::mpi_communicator comm;
  scape::owning_optimizer<scape::adamw, scape::mpi_communicator> opt;

  job(std::int64_t n, int delay, std::vector<int> const& lost)
      : comm(connect(lost)), opt(comm, {n, comm.size()}, {.ramp_steps = 1, .delay = delay}, {}) {}
};

class trainer {
 public:
  trainer(std::int64_t n, int delay)
      : weights_(static_cast<std::size_t>(n)),
        gradient_(weights_.size()),
        delay_(delay),
        now_(make_job({})) {
    auto phase = static_cast<float>(world_rank());
    std::ranges::generate(gradient_, [&] { return std::sin(phase += 1); });
  }

  void train(int steps) {
    for (int i = 0; i < steps; ++i) now_->opt.step(weights_, gradient_, {.lr = 0.01F});
  }
  void abort() { now_->comm.abort("as the test wants it"); }
  //! Returns the ranks of the old job whose state is lost.
  std::vector<int> regroup(std::vector<int> const& lost = {}, int kill_before_send = 0) {
    auto next = make_job(lost);
    sends_until_kill = kill_before_send;
    auto result = scape::regroup(next->opt.context(), next->comm, &next->opt, &now_->opt, weights_);
    now_ = std::move(next);
    return std::move(result.lost);
  }
  void check_weights() {
    now_->opt.deliver(weights_);
    now_->opt.wait_for_masks();
    scape::detail::xxh64 hash;
    hash.add(std::as_bytes(std::span(weights_)));
    auto const all = scape::gather(scape::host_context{}, now_->comm, hash.value());
    require(std::ranges::count(all, all[0]) == std::ssize(all), "the ranks' weights differ");
    require(std::ranges::all_of(weights_, [](float w) { return std::abs(w) < 10; }),
            "the weights are corrupt");
  }

 private:
  [[nodiscard]] std::unique_ptr<job> make_job(std::vector<int> const& lost) const {
    return std::make_unique<job>(std::ssize(weights_), delay_, lost);
  }

  std::vector<float> weights_, gradient_;
  int delay_;
  std::unique_ptr<job> now_;
};

template <class F>
void expect_peer_error(F const& f) {
  auto const start = clock::now();
  try {
    f();
  } catch (scape::peer_error const& e) {
    std::chrono::duration<double> const elapsed = clock::now() - start;
    std::printf("after %.2f s: %s\n", elapsed.count(), e.what());
    return;
  }
  throw std::logic_error("no peer_error");
}

struct usage {
  std::int64_t heap = 0, resident = 0, descriptors = 0;  // The first two are in KiB.

  static usage now() {
    usage result;
#ifdef __GLIBC__
    auto const info = ::mallinfo2();
    result.heap = static_cast<std::int64_t>((info.uordblks + info.hblkhd) / 1024);
#endif
    std::int64_t mapped = 0;
    std::ifstream("/proc/self/statm") >> mapped >> result.resident;
    result.resident *= ::sysconf(_SC_PAGESIZE) / 1024;
    result.descriptors = std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {});
    return result;
  }
  [[nodiscard]] usage print_growth() const {
    auto const end = now();
    usage const by{end.heap - heap, end.resident - resident, end.descriptors - descriptors};
    std::printf("rank %d grew by %s KiB of heap, %s KiB resident, %s descriptors\n", world_rank(),
                std::to_string(by.heap).c_str(), std::to_string(by.resident).c_str(),
                std::to_string(by.descriptors).c_str());
    return by;
  }
};

void regroup_ten_times(std::int64_t n) {
  std::raise(SIGPIPE);  // Over TCP, a killed peer causes this signal only now and then.
  trainer own(n, 1);
  usage start;
  for (int round = -1; round < 10; ++round) {  // The first round fills MPI's own pools.
    if (round == 0) start = usage::now();
    bool const is_culprit = world_rank() == (round + 1) % 3, times_out = round == 4;
    if (!is_culprit) {
      expect_peer_error([&] { own.train(5); });
    } else if (!times_out) {
      own.abort();
    }
    meet();
    require(own.regroup().empty(), "state was lost");
    own.train(2);
    own.check_weights();
    meet();
  }
  auto const growth = start.print_growth();
  // One optimizer takes more than this, and so do the unreceived messages of ten.
  require(growth.heap < 8 * n / 1024, "memory leaks");
  require(growth.descriptors == 0, "descriptors leak");
}

void survive_two_kills(int delay, int first, int second) {
  trainer own(1 << 18, delay);
  own.train(2);
  own.check_weights();
  auto const start = usage::now();
  if (world_rank() == 1) sends_until_kill = first;
  expect_peer_error([&] { own.train(100); });
  expect_peer_error([&] {
    own.regroup({1}, world_rank() == 2 ? second : 0);
    own.train(100);
  });
  require(!own.regroup({1, 2}).empty(), "no state was lost");
  own.train(2);
  own.check_weights();
  static_cast<void>(start.print_growth());
}

//! Fails on a communicator of all processes, and then uses one without the lost processes.
void fail_and_recover(std::vector<int> const& lost) {
  connect().abort("as the test wants it");
  if (std::ranges::count(lost, world_rank()) > 0) std::this_thread::sleep_for(10min);
  auto comm = connect(lost);
  static_cast<void>(scape::gather(scape::host_context{}, comm, 0));
}

//! Rank 1 misses the timeout, and then ends without having recovered.
void leave_out_late_rank(bool is_stopped) {
  auto const gather_thrice = [](scape::mpi_communicator& comm) {
    for (int i = 0; i < 3; ++i) static_cast<void>(scape::gather(scape::host_context{}, comm, 0));
  };
  {
    auto comm = connect();
    auto const processes = scape::gather(scape::host_context{}, comm, ::getpid());
    if (world_rank() == 1 && !is_stopped) std::this_thread::sleep_for(timeout + 2s);
    if (world_rank() != 1 && is_stopped) {
      std::this_thread::sleep_for(500ms);  // Rank 1 is in its wait by then.
      ::kill(processes[1], SIGSTOP);
    }
    expect_peer_error([&] { gather_thrice(comm); });
    if (world_rank() == 1) return;
    ::kill(processes[1], SIGCONT);
  }
  auto comm = connect({1});
  std::this_thread::sleep_for(3s);
  gather_thrice(comm);
}

int run(int argc, char** argv) {
  scape::mpi_environment const mpi(argc, argv, MPI_THREAD_MULTIPLE);
  try {
    std::vector<std::string> const words(argv + 1, argv + argc);
    auto const number = [&](std::size_t i) { return std::stoi(words.at(i)); };
    if (words.at(0) == "regroups") {
      regroup_ten_times(number(1));
    } else if (words[0] == "killed") {
      survive_two_kills(number(1), number(2), number(3));
    } else if (words[0] == "late" || words[0] == "stopped") {
      leave_out_late_rank(words[0] == "stopped");
    } else if (words[0] == "stuck") {
      fail_and_recover({1});
    } else {
      fail_and_recover({});
      connect().abort("once more");
    }
    return 0;
  } catch (std::exception const& e) {
    std::fprintf(stderr, "%s\n", e.what());
    MPI_Abort(MPI_COMM_WORLD, 2);
    return 2;
  }
}

}  // namespace

int main(int argc, char** argv) {
  int const code = run(argc, argv);
  // With --enable-recovery, mpirun does not pass on the exit codes.
  if (code == 0) std::puts("exits in order");
  return code;
}
