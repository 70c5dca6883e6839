// SPDX-License-Identifier: Apache-2.0

//! @file
//! One rank's step in a job of any size, on one device, as a library for bench/gpu/step.py.

#include <cuda_bf16.h>

#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstring>
#include <exception>
#include <span>
#include <utility>
#include <vector>

#include <scape/optim/adamw.hpp>
#include <scape/optim/recipe.hpp>
#include <scape/optim/sparse_optimizer.cuh>

#include "support/mirror_communicator.cuh"

namespace {

using communicator = scape::bench::mirror_communicator<scape::cuda_context>;
using optimizer = scape::sparse_optimizer<scape::adamw, communicator>;

//! Returns whether f() succeeded, and prints its exception otherwise.
template <class F>
bool succeeds(F const& f) try {
  f();
  return true;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return false;
}

}  // namespace

//! An optimizer in steady state: it has no warm-up, and refreshes its damping bases as rarely as
//! in a long run.
class mirror_job {
 public:
  mirror_job(scape::layout layout, scape::sparse_optimizer_options const& options,
             cudaStream_t stream)
      : layout_(std::move(layout)),
        comm_(0, layout_.shards()),
        storage_(optimizer::storage_bytes(layout_, options)),
        scratch_(optimizer::scratch_bytes(layout_, options)),
        ctx_(stream, scratch_.bytes()),
        optimizer_(comm_, layout_, options, storage_.bytes()) {
    constexpr std::int64_t long_ago = -1024;
    auto& damper = *scape::detail::internals::of(optimizer_).damping;
    std::vector<std::byte> state(damper.state().size());
    scape::detail::runtime<scape::cuda_context>::copy("mirror_job", state.data(),
                                                      damper.state().data(), state.size());
    std::memcpy(state.data() + offsetof(scape::detail::damping_header, start), &long_ago,
                sizeof(long_ago));
    damper.restore("mirror_job", std::move(state));
  }

  template <class T>
  void step(void* weights, void* gradient) {
    auto const n = static_cast<std::size_t>(layout_.size());
    optimizer_.step(ctx_, std::span(static_cast<T*>(weights), n),
                    std::span(static_cast<T*>(gradient), n), {.lr = 1e-4F, .weight_decay = 0.1F});
  }
  void synchronize() { optimizer_.synchronize(ctx_); }

 private:
  scape::layout layout_;
  communicator comm_;
  scape::device_buffer storage_, scratch_;
  scape::cuda_context ctx_;
  optimizer optimizer_;
};

//! Returns a job whose shards each have the given tensors, or null. A vector has one column.
extern "C" mirror_job* mirror_make(int ranks, scape::recipe_name recipe, int tensors,
                                   std::int64_t const* rows, std::int64_t const* columns,
                                   cudaStream_t stream) {
  mirror_job* job = nullptr;
  succeeds([&] {
    auto [options, shards] = scape::settings_of(recipe);
    options.ramp_steps = 0;
    options.max_norm = 1;
    std::vector<scape::parameter_span> shard;
    for (int i = 0; i < tensors; ++i) {
      shard.push_back({.length = rows[i] * columns[i], .columns = columns[i]});
      if (columns[i] == 1) shard.back().policy = scape::span_policy::always;
    }
    job = new mirror_job(scape::bench::repeated_layout(shard, ranks, shards.block_length), options,
                         stream);
  });
  return job;
}

extern "C" bool mirror_step(mirror_job* job, bool is_bfloat16, void* weights, void* gradient) {
  return succeeds([&] {
    is_bfloat16 ? job->step<__nv_bfloat16>(weights, gradient) : job->step<float>(weights, gradient);
  });
}

extern "C" bool mirror_end(mirror_job* job) {
  bool const ended = succeeds([&] { job->synchronize(); });
  delete job;
  return ended;
}
