// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! thrust::device_vector and cuda::std::span as arguments of the primitives and the optimizer.

#include <doctest/doctest.h>

#include <thrust/device_vector.h>
#include <cuda/std/span>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include <scape/scape.cuh>

#include "support/nccl_backend.cuh"
#include "support/rank_data.hpp"

namespace scape::testing::device_ranges {

using thrust::device_vector;

inline constexpr auto as_vector = [](auto& v) -> auto& { return v; };
inline constexpr auto as_std_span = [](auto& v) { return std::span(v.data().get(), v.size()); };
inline constexpr auto as_cuda_span = [](auto& v) {
  return ::cuda::std::span(v.data().get(), v.size());
};

struct below {
  std::int64_t end;
  SCAPE_HOST_DEVICE bool operator()(std::int64_t i) const { return i < end; }
};

using bytes = std::vector<unsigned char>;

template <class T>
bytes bytes_of(device_vector<T> const& values) {
  bytes host(values.size() * sizeof(T));
  copy_memory(host.data(), values.data().get(), host.size());
  return host;
}

//! One dense step from the primitives and the next mask, then two steps of the optimizer.
//! Returns all outputs.
template <class Pass>
std::vector<bytes> step_with(nccl_communicator& comm, Pass const& pass) {
  using ring = lagged_mask_allgather<nccl_communicator>;
  layout const l(1000, comm.size());
  auto const dense = l.plan(1), sparse = l.plan(0.1);
  auto const format = wire::float8;
  auto const shard = at(l.shard_size(comm.rank()));
  cuda_stream const stream;
  device_buffer const scratch(
      std::max({packed_bitmask::scratch_bytes(l.size()), ring::scratch_bytes(l),
                partitioned_topk_mask_bytes<cuda_context>(l),
                sparse_reduce_scatter_bytes<cuda_context>(l, dense, format),
                single_buffer_moment_rebuild_bytes<cuda_context>(l),
                sparse_all_gather_bytes<cuda_context>(l, dense, format)}));
  cuda_context const ctx(stream.get(), scratch.bytes());

  device_vector<float> const gradient(normal_gradient(3, comm.rank(), 0, l.size()));
  auto const first = gradient.begin() + l.begin(comm.rank());
  device_vector<float> const own_gradient(first, first + l.shard_size(comm.rank()));
  device_vector<float> weights(at(l.size())), own_weights(shard), residual(at(l.size()));
  device_vector<float> sums(shard), updated(shard), selected(at(sparse.counts[at(comm.rank())]));
  device_vector<float> m(shard), v(shard), weight_residual(shard);
  device_vector<std::uint16_t> age(shard);
  device_vector<mask_word> slots(at(ring::storage_words(l, 1))), mask(at(l.mask_words())),
      own_mask(at(l.words_per_shard()));
  detail::check_cuda(cudaDeviceSynchronize(), "test", "Thrust's fills");

  packed_bitmask::pack_if(ctx, l.words_per_shard() * mask_word_bits, below{std::ssize(m)},
                          pass(own_mask));
  ring masks(l, comm.rank(), 1, pass(slots));
  enqueue_copy<mask_word>(masks.local(0), as_std_span(own_mask), ctx.stream);
  masks.start(ctx, comm, 0, dense);
  enqueue_copy<mask_word>(as_std_span(mask), masks.wait(ctx, 0), ctx.stream);

  rebuild_schedule<cuda_context> schedule(l, comm.rank());
  moment_state state;
  state.m = device_span(m);
  state.v = device_span(v);
  state.age = device_span(age);
  state.weight_residual = device_span(weight_residual);
  sparse_reduce_scatter(ctx, comm, l, dense, pass(mask), pass(gradient), pass(residual),
                        schedule.gradient_coefficient(), pass(sums), format);
  schedule.set(ctx, group_arguments{.lr = 0.01F});
  single_buffer_moment_rebuild<adamw>(ctx, schedule, pass(own_mask), pass(sums), state,
                                      pass(own_gradient), pass(own_weights), pass(updated));
  sparse_all_gather(ctx, comm, l, dense, pass(mask), pass(updated), pass(weights), format,
                    gather_mode::delta, pass(weight_residual));
  partitioned_topk_mask(
      ctx, l, sparse, comm.rank(),
      schedule.score<adamw>(state, as_std_span(residual).subspan(at(l.begin(comm.rank())), shard)),
      pass(own_mask));
  packed_bitmask::gather(ctx, pass(own_mask), pass(own_gradient), pass(selected));
  synchronize(ctx, comm);
  std::vector<bytes> result = {bytes_of(mask),    bytes_of(sums),     bytes_of(updated),
                               bytes_of(weights), bytes_of(own_mask), bytes_of(selected),
                               bytes_of(m)};

  auto optimizer = make_optimizer<adamw>(comm, l, {.density = 0.1, .ramp_steps = 0}, ctx.stream);
  for (int t = 0; t < 2; ++t) optimizer.step(pass(weights), pass(gradient), {.lr = 0.01F});
  optimizer.synchronize();
  result.push_back(bytes_of(weights));
  for (auto const& output : result) CHECK(output != bytes(output.size()));  // each was written
  result.push_back(bytes_of(residual));
  return result;
}

TEST_CASE("thrust::device_vector and cuda::std::span give the bits of std::span") {
  for (int const ranks : {1, 2}) {
    nccl_backend::ranks(ranks, [](nccl_communicator& comm) {
      auto const want = step_with(comm, as_std_span);
      CHECK(step_with(comm, as_vector) == want);
      CHECK(step_with(comm, as_cuda_span) == want);
    });
  }
}

}  // namespace scape::testing::device_ranges
