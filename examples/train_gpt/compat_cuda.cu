// SPDX-License-Identifier: Apache-2.0

//! @file
//! `train_gpt --device cuda`: the optimizers run on a GPU per rank, the model on the host.

#include <cuda_runtime.h>

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <istream>
#include <memory>
#include <optional>
#include <scape/comm/nccl.hpp>
#include <scape/gather.hpp>
#include <scape/optim/sparse_optimizer.cuh>
#include <span>

#include "support/device.cuh"
#include "train_gpt/compat_optimizer.hpp"

namespace train_gpt::compat {
namespace {

using support::check_cuda;

scape::nccl_communicator join(scape::thread_communicator& threads) {
  check_cuda(cudaSetDevice(threads.rank()), "cudaSetDevice");
  auto id = threads.rank() == 0 ? scape::nccl_unique_id() : ncclUniqueId{};
  scape::host_context const host;  // not scape::gather: nvcc crashes on a vector of ncclUniqueId
  threads.broadcast(host, std::span(&id, 1), 0).wait(host);
  return {id, threads.rank(), threads.size()};
}

template <class Optimizer>
class cuda_optimizer final : public rank_optimizer {
 public:
  cuda_optimizer(scape::thread_communicator& threads, scape::layout const& layout,
                 scape::sparse_optimizer_options const& options)
      : comm_(join(threads)),
        storage_(Optimizer::storage_bytes(layout, options)),
        scratch_(Optimizer::scratch_bytes(layout, options)),
        weights_(static_cast<std::size_t>(layout.size())),
        gradient_(weights_.size()),
        ctx_(stream_.get(), scratch_),
        optimizer_(comm_, layout, options, storage_) {
    // Allocating may wait for devices that run a collective, so all ranks allocate first.
    static_cast<void>(scape::gather(scape::host_context{}, threads, 0));
  }

  scape::step_report step(std::span<float> weights, std::span<float const> gradient,
                          scape::group_arguments const& arguments) override {
    copy(weights_, weights);
    copy(gradient_, gradient);
    optimizer_.step(ctx_, weights_, gradient_, {.groups = {&arguments, 1}});
    optimizer_.synchronize(ctx_);  // an error if a peer is gone, never a hang
    copy(weights, weights_);
    return optimizer_.report(ctx_);
  }
  [[nodiscard]] std::int64_t calls() const override { return optimizer_.calls(); }
  void save(scape::checkpoint_directory& to, std::span<float const> weights) override {
    copy(weights_, weights);
    to.save(ctx_, optimizer_, weights_);
  }
  std::optional<scape::loaded_checkpoint> load(scape::checkpoint_directory& from,
                                               std::span<float> weights) override {
    auto loaded = from.load(ctx_, optimizer_, weights_);
    if (loaded) copy(weights, weights_);
    return loaded;
  }
  void load(std::span<std::istream* const> files) override { optimizer_.load(ctx_, files); }

 private:
  // Either side may be host memory.
  void copy(scape::device_span<float> to, scape::device_span<float const> from) const {
    check_cuda(
        cudaMemcpyAsync(to.data(), from.data(), from.size_bytes(), cudaMemcpyDefault, ctx_.stream),
        "cudaMemcpyAsync");
    stream_.synchronize();
  }

  scape::nccl_communicator comm_;
  thrust::device_vector<std::byte> storage_, scratch_;
  thrust::device_vector<float> weights_, gradient_;
  scape::cuda_stream stream_;
  scape::cuda_context ctx_;
  Optimizer optimizer_;
};

}  // namespace

int cuda_devices() {
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);  // loading a kernel lazily may wait for a collective
  int count = 0;
  auto const code = cudaGetDeviceCount(&count);
  if (code == cudaErrorNoDevice || code == cudaErrorInsufficientDriver) return 0;
  check_cuda(code, "cudaGetDeviceCount");
  return count;
}

std::unique_ptr<rank_optimizer> make_cuda_optimizer(scape::thread_communicator& comm,
                                                    scape::layout const& layout,
                                                    optimizer_choice const& choice) {
  return make_chosen<cuda_optimizer, scape::nccl_communicator>(comm, layout, choice);
}

}  // namespace train_gpt::compat
