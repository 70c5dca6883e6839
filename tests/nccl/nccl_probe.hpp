// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Interposes NCCL functions to count calls and to imitate other NCCL versions. Include it in one
//! translation unit of a program.

#include <dlfcn.h>
#include <nccl.h>

#include <atomic>
#include <cstddef>
#include <mutex>
#include <set>

namespace scape::testing {

//! Observes all threads while it exists.
class nccl_probe {
 public:
  nccl_probe() { install(this); }
  nccl_probe(nccl_probe const&) = delete;
  nccl_probe& operator=(nccl_probe const&) = delete;
  ~nccl_probe() { install(nullptr); }

  //! Calls visit(probe) if there is a probe.
  template <class Visit>
  static void with(Visit const& visit) {
    std::lock_guard const lock(mutex);
    if (current != nullptr) visit(*current);
  }

  std::atomic<int> all_gathers = 0;
  std::atomic<int> broadcasts = 0;
  std::atomic<int> queries = 0;
  std::atomic<int> destroyed = 0;
  std::atomic<int> aborted = 0;
  int version = 0;  //!< reported by ncclGetVersion, unless 0
  //! ncclCommFinalize returns at once and stays in progress until this many ranks have called it.
  std::size_t finalize_barrier = 0;
  std::set<ncclComm_t> finalizing;

 private:
  static void install(nccl_probe* probe) {
    std::lock_guard const lock(mutex);
    current = probe;
  }

  static inline std::mutex mutex;
  static inline nccl_probe* current = nullptr;
};

}  // namespace scape::testing

// NOLINTBEGIN(misc-definitions-in-headers): these replace the library's definitions
#define SCAPE_TEST_NEXT(name) reinterpret_cast<decltype(&(name))>(dlsym(RTLD_NEXT, #name))

ncclResult_t ncclGetVersion(int* version) {
  auto const code = SCAPE_TEST_NEXT(ncclGetVersion)(version);
  scape::testing::nccl_probe::with([&](auto& probe) {
    if (probe.version != 0) *version = probe.version;
  });
  return code;
}

ncclResult_t ncclAllGather(void const* sendbuff, void* recvbuff, std::size_t sendcount,
                           ncclDataType_t datatype, ncclComm_t comm, cudaStream_t stream) {
  scape::testing::nccl_probe::with([](auto& probe) { ++probe.all_gathers; });
  return SCAPE_TEST_NEXT(ncclAllGather)(sendbuff, recvbuff, sendcount, datatype, comm, stream);
}

ncclResult_t ncclBroadcast(void const* sendbuff, void* recvbuff, std::size_t count,
                           ncclDataType_t datatype, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  scape::testing::nccl_probe::with([](auto& probe) { ++probe.broadcasts; });
  return SCAPE_TEST_NEXT(ncclBroadcast)(sendbuff, recvbuff, count, datatype, root, comm, stream);
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  bool held = false;
  scape::testing::nccl_probe::with([&](auto& probe) {
    held = probe.finalize_barrier > 0;
    probe.finalizing.insert(comm);
  });
  return held ? ncclInProgress : SCAPE_TEST_NEXT(ncclCommFinalize)(comm);
}

// NOLINTNEXTLINE(readability-identifier-naming): the parameter has NCCL's name
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* asyncError) {
  static auto* const next = SCAPE_TEST_NEXT(ncclCommGetAsyncError);
  auto const code = next(comm, asyncError);
  scape::testing::nccl_probe::with([&](auto& probe) {
    ++probe.queries;
    if (probe.finalizing.contains(comm) && probe.finalizing.size() < probe.finalize_barrier) {
      *asyncError = ncclInProgress;
    }
  });
  return code;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  scape::testing::nccl_probe::with([](auto& probe) { ++probe.destroyed; });
  return SCAPE_TEST_NEXT(ncclCommDestroy)(comm);
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  scape::testing::nccl_probe::with([](auto& probe) { ++probe.aborted; });
  return SCAPE_TEST_NEXT(ncclCommAbort)(comm);
}

#undef SCAPE_TEST_NEXT
// NOLINTEND(misc-definitions-in-headers)
