// SPDX-License-Identifier: Apache-2.0

//! @file
//! A replacement for libnccl.so.2 whose ranks are threads that share a device, which NCCL refuses.
//! The host matches each send with its receive, and enqueues a copy between two events. So a call
//! blocks until the peers have made theirs, and no kernel waits for another. It cannot be
//! captured, and its only reduction is the sum of integers with which scape sets up a hierarchy.

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <type_traits>
#include <utility>
#include <vector>

namespace {

//! Carries a failure to the function that the program has called.
struct failure {
  ncclResult_t code;
  char const* text;
};

thread_local char const* last_error = "";

ncclResult_t report(failure const& error) {
  last_error = error.text;
  return error.code;
}

void check(cudaError_t status) {
  if (status != cudaSuccess) throw failure{ncclUnhandledCudaError, cudaGetErrorString(status)};
}

using event = std::shared_ptr<std::remove_pointer_t<cudaEvent_t>>;

//! Like copy(), it bypasses runtime_calls.cpp, which must count only the calls of scape.
event record(cudaStream_t stream) {
  static auto* const create = reinterpret_cast<cudaError_t (*)(cudaEvent_t*, unsigned)>(
      dlsym(RTLD_NEXT, "cudaEventCreateWithFlags"));
  cudaEvent_t created = nullptr;
  check(create(&created, cudaEventDisableTiming));
  event result(created, cudaEventDestroy);
  check(cudaEventRecord(created, stream));
  return result;
}

void copy(void* to, void const* from, std::size_t bytes, cudaStream_t stream) {
  static auto* const next =
      reinterpret_cast<decltype(&cudaMemcpyAsync)>(dlsym(RTLD_NEXT, "cudaMemcpyAsync"));
  if (to != from && bytes > 0) check(next(to, from, bytes, cudaMemcpyDefault, stream));
}

struct message {
  void const* data;
  std::size_t bytes;
  event written;
  event copied;  //!< null until the receiver has enqueued its copy
};

struct world;

struct split_round {
  std::map<int, std::pair<int, int>> color_and_key;  //!< by rank in the parent
  std::map<int, std::shared_ptr<world>> children;    //!< by color
};

struct sum_round {
  std::vector<std::uint64_t> total;
  int arrived = 0;
};

//! What the ranks of a communicator share.
struct world {
  std::map<std::pair<int, int>, std::deque<std::shared_ptr<message>>> queues;  //!< by (from, to)
  std::map<int, split_round> splits;
  std::map<int, sum_round> sums;
  bool is_aborted = false;
};

std::mutex mutex;  // for all worlds, since a group may span several
std::condition_variable changed;

}  // namespace

struct ncclComm {  // NOLINT(readability-identifier-naming): NCCL's name
  std::shared_ptr<world> shared;
  int rank;
  int size;
  int device;
  int splits = 0;
  int sums = 0;
};

namespace {

struct transfer {
  ncclComm_t comm;
  cudaStream_t stream;
  int peer;
  std::size_t bytes;
  void const* source = nullptr;  //!< of a send
  void* target = nullptr;        //!< of a receive
  bool is_send = false;
};

thread_local int group_depth = 0;
thread_local std::vector<transfer> group;

void await(std::unique_lock<std::mutex>& lock, world const& shared, auto const& is_done) {
  changed.wait(lock, [&] { return is_done() || shared.is_aborted; });
  if (!is_done()) throw failure{ncclRemoteError, "a rank has aborted"};
}

std::shared_ptr<message> post(transfer const& send) {
  auto posted =
      std::make_shared<message>(message{send.source, send.bytes, record(send.stream), {}});
  send.comm->shared->queues[{send.comm->rank, send.peer}].push_back(posted);
  changed.notify_all();
  return posted;
}

void take(std::unique_lock<std::mutex>& lock, transfer const& receive) {
  auto& shared = *receive.comm->shared;
  auto& queue = shared.queues[{receive.peer, receive.comm->rank}];
  // After an abort, the sender may have freed its memory.
  await(lock, shared, [&] { return !queue.empty() && !shared.is_aborted; });
  auto const taken = std::move(queue.front());
  queue.pop_front();
  if (taken->bytes != receive.bytes) throw failure{ncclInvalidUsage, "the message sizes differ"};
  check(cudaStreamWaitEvent(receive.stream, taken->written.get()));
  copy(receive.target, taken->data, receive.bytes, receive.stream);
  taken->copied = record(receive.stream);
  changed.notify_all();
}

ncclResult_t run(std::vector<transfer> const& transfers) try {
  for (auto const& each : transfers) {
    auto capture = cudaStreamCaptureStatusNone;
    check(cudaStreamIsCapturing(each.stream, &capture));
    if (capture != cudaStreamCaptureStatusNone)
      throw failure{ncclInvalidUsage, "ranks that share a device cannot be captured"};
  }
  std::unique_lock lock(mutex);
  std::vector<std::pair<transfer, std::shared_ptr<message>>> sends;
  for (auto const& each : transfers)
    if (each.is_send) sends.emplace_back(each, post(each));
  for (auto const& each : transfers)
    if (!each.is_send) take(lock, each);
  for (auto const& sent : sends) {
    await(lock, *sent.first.comm->shared, [&] { return sent.second->copied != nullptr; });
    check(cudaStreamWaitEvent(sent.first.stream, sent.second->copied.get()));
  }
  return ncclSuccess;
} catch (failure const& error) {
  return report(error);
}

ncclResult_t enqueue(transfer const& next, ncclDataType_t type) {
  if (type != ncclInt8) return report({ncclInvalidUsage, "only bytes can be sent"});
  ncclGroupStart();
  group.push_back(next);
  return ncclGroupEnd();
}

ncclResult_t no_reduction() {
  return report({ncclInvalidUsage, "ranks that share a device lack this reduction"});
}

struct unique_id {
  std::int64_t process;
  std::int64_t number;
};

}  // namespace

// NOLINTBEGIN(readability-inconsistent-declaration-parameter-name, readability-named-parameter)

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

char const* ncclGetErrorString(ncclResult_t) { return "thread_nccl failed"; }
char const* ncclGetLastError(ncclComm_t) { return last_error; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  static std::atomic<std::int64_t> count = 0;
  unique_id const fresh{getpid(), ++count};
  *id = {};
  std::memcpy(id->internal, &fresh, sizeof(fresh));
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t*) {
  unique_id name{};
  std::memcpy(&name, id.internal, sizeof(name));
  if (name.process != getpid()) return report({ncclInvalidUsage, "ranks must be threads"});
  static std::map<std::int64_t, std::shared_ptr<world>> worlds;
  std::lock_guard const lock(mutex);
  auto& shared = worlds[name.number];
  if (!shared) shared = std::make_shared<world>();
  *comm = new ncclComm{shared, rank, size, 0};
  cudaGetDevice(&(*comm)->device);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* child,
                           ncclConfig_t*) try {
  std::unique_lock lock(mutex);
  auto& round = comm->shared->splits[comm->splits++];
  round.color_and_key[comm->rank] = {color, key};
  changed.notify_all();
  await(lock, *comm->shared, [&] { return std::ssize(round.color_and_key) == comm->size; });
  auto& shared = round.children[color];
  if (!shared) shared = std::make_shared<world>();
  *child = new ncclComm{shared, 0, 0, comm->device};
  for (auto const& [rank, choice] : round.color_and_key) {
    if (choice.first != color) continue;
    ++(*child)->size;
    if (std::pair(choice.second, rank) < std::pair(key, comm->rank)) ++(*child)->rank;
  }
  return ncclSuccess;
} catch (failure const& error) {
  return report(error);
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* state) {
  *state = ncclSuccess;
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  delete comm;
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  {
    std::lock_guard const lock(mutex);
    comm->shared->is_aborted = true;
  }
  changed.notify_all();
  return ncclCommDestroy(comm);
}

ncclResult_t ncclMemAlloc(void** memory, std::size_t bytes) {
  return cudaMalloc(memory, bytes) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclMemFree(void* memory) {
  return cudaFree(memory) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclCommRegister(ncclComm_t, void* memory, std::size_t, void** handle) {
  *handle = memory;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  return --group_depth > 0 ? ncclSuccess : run(std::exchange(group, {}));
}

ncclResult_t ncclSend(void const* source, std::size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return enqueue({comm, stream, peer, count, source, nullptr, true}, type);
}

ncclResult_t ncclRecv(void* target, std::size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return enqueue({comm, stream, peer, count, nullptr, target, false}, type);
}

ncclResult_t ncclAllGather(void const* source, void* target, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  auto status = ncclGroupStart();
  for (int peer = 0; peer < comm->size; ++peer) {
    auto* const block = static_cast<std::byte*>(target) + static_cast<std::size_t>(peer) * count;
    status = std::max({status, ncclSend(source, count, type, peer, comm, stream),
                       ncclRecv(block, count, type, peer, comm, stream)});
  }
  return std::max(status, ncclGroupEnd());
}

ncclResult_t ncclBroadcast(void const* source, void* target, std::size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  auto status = ncclGroupStart();
  for (int peer = 0; comm->rank == root && peer < comm->size; ++peer)
    status = std::max(status, ncclSend(source, count, type, peer, comm, stream));
  status = std::max(status, ncclRecv(target, count, type, root, comm, stream));
  return std::max(status, ncclGroupEnd());
}

ncclResult_t ncclAllReduce(void const* source, void* target, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) try {
  if ((type != ncclInt64 && type != ncclUint64) || op != ncclSum) return no_reduction();
  std::vector<std::uint64_t> words(count);
  copy(words.data(), source, count * sizeof(words[0]), stream);
  check(cudaStreamSynchronize(stream));
  {
    std::unique_lock lock(mutex);
    auto& round = comm->shared->sums[comm->sums++];
    round.total.resize(count);
    for (std::size_t i = 0; i < count; ++i) round.total[i] += words[i];
    ++round.arrived;
    changed.notify_all();
    await(lock, *comm->shared, [&] { return round.arrived == comm->size; });
    words = round.total;
  }
  copy(target, words.data(), count * sizeof(words[0]), stream);
  check(cudaStreamSynchronize(stream));
  return ncclSuccess;
} catch (failure const& error) {
  return report(error);
}

ncclResult_t ncclReduceScatter(void const*, void*, std::size_t, ncclDataType_t, ncclRedOp_t,
                               ncclComm_t, cudaStream_t) {
  return no_reduction();
}

ncclResult_t ncclReduce(void const*, void*, std::size_t, ncclDataType_t, ncclRedOp_t, int,
                        ncclComm_t, cudaStream_t) {
  return no_reduction();
}

// NOLINTEND(readability-inconsistent-declaration-parameter-name, readability-named-parameter)
