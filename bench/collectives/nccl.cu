// SPDX-License-Identifier: Apache-2.0

//! @file
//! The collectives over the GPUs of one machine, a thread for each, against NCCL's dense ones on
//! the same ncclComm_t.

#include <nccl.h>

#include <cstddef>
#include <cstdio>
#include <cstdlib>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include <scape/comm/nccl.hpp>
#include <scape/comm/threads.hpp>
#include <scape/scape.cuh>

#include "collectives/measure.hpp"
#include "collectives/sweep.hpp"

namespace {

using namespace scape::bench;

void check(cudaError_t code) {
  if (code != cudaSuccess) throw std::runtime_error(cudaGetErrorString(code));
}
void check(ncclResult_t code) {
  if (code != ncclSuccess) throw std::runtime_error(ncclGetErrorString(code));
}

struct nccl_backend {
  using buffer = scape::device_buffer;

  explicit nccl_backend(ncclComm_t own) : native(own), comm(own) {}

  [[nodiscard]] scape::cuda_context context(std::span<std::byte> scratch) const {
    return {stream.get(), scratch};
  }
  void copy(void* to, void const* from, std::size_t bytes) const {
    check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, stream.get()));
    stream.synchronize();
  }
  void reduce_scatter(std::span<float const> send, std::span<float> recv) const {
    check(ncclReduceScatter(send.data(), recv.data(), recv.size(), ncclFloat, ncclSum, native,
                            stream.get()));
  }
  void all_reduce(std::span<float const> send, std::span<float> recv) const {
    check(ncclAllReduce(send.data(), recv.data(), recv.size(), ncclFloat, ncclSum, native,
                        stream.get()));
  }
  void all_gather(std::span<std::byte const> send, std::span<std::byte> recv) const {
    check(ncclAllGather(send.data(), recv.data(), send.size(), ncclInt8, native, stream.get()));
  }

  ncclComm_t native;
  scape::cuda_stream stream;
  scape::nccl_communicator_ref comm;
};

//! Communicators on the first `ranks` devices. Connecting takes seconds, so cases share them.
class device_group {
 public:
  explicit device_group(int ranks) : comms_(static_cast<std::size_t>(ranks)) {
    check(ncclCommInitAll(comms_.data(), ranks, nullptr));
  }
  device_group(device_group const&) = delete;
  device_group& operator=(device_group const&) = delete;
  ~device_group() {
    for (auto* const comm : comms_) ncclCommDestroy(comm);
  }

  [[nodiscard]] int size() const { return static_cast<int>(comms_.size()); }

  [[nodiscard]] measurement measure(bench_case const& c) const {
    measurement result;
    scape::run_threads(size(), [&](scape::thread_communicator& control) {
      check(cudaSetDevice(control.rank()));
      nccl_backend backend(comms_[static_cast<std::size_t>(control.rank())]);
      auto const all = rank_run(backend, control, c).measure();
      if (control.rank() == 0) result = all;
    });
    return result;
  }

 private:
  std::vector<ncclComm_t> comms_;
};

int run() {
  int devices = 0;
  check(cudaGetDeviceCount(&devices));
  auto const ranks = rank_counts(devices);
  if (ranks.back() > devices) {
    throw std::invalid_argument("SCAPE_BENCH_RANKS exceeds the " + std::to_string(devices) +
                                " devices");
  }
  if (devices == 1) std::fputs("skipped: all cases with peers, which need 2 devices\n", stderr);
  std::optional<device_group> group;
  return run_sweep("NCCL", ranks, [&](bench_case const& c) {
    if (!group || group->size() != c.ranks) group.emplace(c.ranks);
    return group->measure(c);
  });
}

}  // namespace

int main(int argc, char** argv) {
  // Loading a kernel on first use can block while a peer's collective is running.
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);
  return bench_main(argc, argv, run);
}
