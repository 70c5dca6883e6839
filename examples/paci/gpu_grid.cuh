// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Stages x replicas on the GPUs of one process: their communicators, threads and failures.

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <functional>
#include <mutex>
#include <scape/comm/nccl.hpp>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "paci/launch.cuh"

namespace paci {

//! Rank r runs on device r, as stage r % stages of replica r / stages.
class gpu_grid {
 public:
  gpu_grid(int stages, int replicas, std::chrono::milliseconds timeout)
      : stages_(stages), timeout_(timeout) {
    for (int r = 0; r < replicas; ++r) pipelines_.push_back(connect(r * stages, 1, stages));
    for (int s = 0; s < stages; ++s) replicas_.push_back(connect(s, stages, replicas));
  }

  [[nodiscard]] int size() const { return stages_ * static_cast<int>(pipelines_.size()); }
  //! Connects the stages of this rank's replica.
  [[nodiscard]] scape::nccl_communicator& pipeline(int rank) {
    return pipelines_[replica_of(rank)][stage_of(rank)];
  }
  //! Connects the replicas of this rank's stage.
  [[nodiscard]] scape::nccl_communicator& replicas(int rank) {
    return replicas_[stage_of(rank)][replica_of(rank)];
  }

  //! Calls work(rank) on one thread per rank, with its device current, and waits for all.
  //!
  //! A rank that throws prints its error and aborts all communicators, which ends the others. Ranks
  //! that have not ended one timeout later are named as hung. The process then exits with code 1
  //! and without cleanup, because joining a hung thread or freeing its memory could block forever.
  void run(std::function<void(int)> const& work) {
    std::vector<std::thread> threads;
    threads.reserve(static_cast<std::size_t>(size()));
    std::unique_lock lock(mutex_);
    for (int rank = 0; rank < size(); ++rank) {
      running_.insert(rank);
      threads.emplace_back([this, &work, rank] { run_rank(work, rank); });
    }
    ended_.wait(lock, [&] { return running_.empty() || failed_; });
    if (failed_) {
      ended_.wait_for(lock, timeout_, [&] { return running_.empty(); });
      for (int const rank : running_) print_error(rank, "does not respond");
      std::fflush(nullptr);
      std::_Exit(1);
    }
    lock.unlock();
    for (auto& thread : threads) thread.join();
  }

 private:
  using group = std::vector<scape::nccl_communicator>;

  [[nodiscard]] std::size_t stage_of(int rank) const {
    return static_cast<std::size_t>(rank % stages_);
  }
  [[nodiscard]] std::size_t replica_of(int rank) const {
    return static_cast<std::size_t>(rank / stages_);
  }
  [[nodiscard]] std::string name_of(int rank) const {
    return "stage " + std::to_string(stage_of(rank)) + " of replica " +
           std::to_string(replica_of(rank));
  }
  void print_error(int rank, char const* what) const {
    std::fprintf(stderr, "paci_nccl: %s: %s\n", name_of(rank).c_str(), what);
  }

  [[nodiscard]] group connect(int first_device, int stride, int count) const {
    std::vector<int> devices(static_cast<std::size_t>(count));
    for (int i = 0; auto& device : devices) device = first_device + stride * i++;
    // The stages open only the connections that they use.
    return scape::nccl_communicator::all(
        devices,
        {.deadline = timeout_, .startup_deadline = std::chrono::minutes(10), .preconnect = false});
  }

  void run_rank(std::function<void(int)> const& work, int rank) {
    try {
      check_cuda(cudaSetDevice(rank), "cudaSetDevice");
      work(rank);
    } catch (std::exception const& e) {
      print_error(rank, e.what());
      abort_all("after the error of " + name_of(rank));
    }
    std::lock_guard const lock(mutex_);
    running_.erase(rank);
    ended_.notify_one();
  }

  // Over NVLink and shared memory, NCCL does not tell a rank that its peer has aborted.
  void abort_all(std::string const& why) {
    {
      std::lock_guard const lock(mutex_);
      if (failed_) return;
      failed_ = true;
      ended_.notify_one();
    }
    for (int rank = 0; rank < size(); ++rank) {
      pipeline(rank).abort(why);
      replicas(rank).abort(why);
    }
  }

  int stages_;
  std::chrono::milliseconds timeout_;
  std::vector<group> pipelines_;  // by replica
  std::vector<group> replicas_;   // by stage
  std::mutex mutex_;              // of running_ and failed_
  std::condition_variable ended_;
  std::set<int> running_;
  bool failed_ = false;
};

}  // namespace paci
