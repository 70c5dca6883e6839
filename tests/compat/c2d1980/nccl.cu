// SPDX-License-Identifier: Apache-2.0
// A program for one GPU, written against release 0.2a. It is frozen: if it fails, fix scape.
#undef NDEBUG
#include <cuda_fp16.h>

#include <cassert>
#include <cmath>
#include <span>
#include <vector>

namespace scape {
class nccl_handle;
}

#include <scape/comm/nccl.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/sparse_optimizer.cuh>

namespace {

constexpr std::size_t n = 256;

template <class T>
std::span<T> as(scape::device_buffer const& memory) {
  return {reinterpret_cast<T*>(memory.bytes().data()), n};
}

template <class T>
T last_of(std::span<T const> values) {
  T last;
  assert(cudaMemcpy(&last, &values.back(), sizeof(T), cudaMemcpyDefault) == cudaSuccess);
  return last;
}

// Half-precision weights, gradients and wire format, with master weights and an offloaded residual.
void train(scape::nccl_communicator& comm) {
  using optimizer = scape::sparse_optimizer<scape::adams, scape::nccl_communicator, __half>;
  scape::layout const layout(n, comm.size());
  auto options = scape::sparse_optimizer_options::staleness_aware(1);
  options.master_weights = options.offload_residual = true;
  options.offload_chunk = 64;
  scape::device_buffer const storage(optimizer::storage_bytes(layout, options));
  scape::device_buffer const scratch(optimizer::scratch_bytes(layout, options));
  scape::pinned_buffer const pinned(optimizer::pinned_bytes(layout, options));
  scape::device_buffer const weights(n * sizeof(__half)), gradient(n * sizeof(__half));
  std::vector<__half> const ones(n, __float2half(1));
  for (auto const* const to : {&weights, &gradient}) {
    cudaMemcpy(to->bytes().data(), ones.data(), n * sizeof(__half), cudaMemcpyHostToDevice);
  }
  assert(cudaDeviceSynchronize() == cudaSuccess);
  scape::cuda_stream const stream;
  scape::cuda_context const ctx(stream.get(), scratch.bytes());
  optimizer opt(comm, layout, options, storage.bytes(), pinned.bytes());

  // The step is too small for a half-precision weight near 1.
  opt.step(ctx, as<__half>(weights), as<__half const>(gradient), {.lr = 1e-4F});
  opt.synchronize(ctx);
  assert(opt.master_weights().size() == n);
  assert(std::abs(last_of(opt.master_weights()) - 0.9999F) < 1e-6F);
  assert(__half2float(last_of(as<__half const>(weights))) == 1);
  assert(!opt.report(ctx).skipped);
  std::vector<float> residual(n, 1);
  opt.copy_residual(ctx, residual);
  assert(std::abs(residual.back()) < 1e-4F);

  scape::nccl_operations& operations = comm;
  scape::nccl_handle const handle = operations.broadcast(ctx, as<__half>(weights), 0);
  handle.wait(ctx);
  operations.synchronize(ctx);
  assert(handle.ready(ctx) && last_of(std::span(operations.failure_flag(), 1)) == 0);
}

}  // namespace

int main() {
  scape::nccl_communicator comm(scape::nccl_unique_id(), 0, 1);
  train(comm);
  comm.close();
  comm.close();
  assert(comm.native_handle() == nullptr);
}
