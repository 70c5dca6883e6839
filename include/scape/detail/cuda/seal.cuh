// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Writes and verifies the message checksums ("seals") of base/seal.hpp. Each operation reads the
//! messages once, and takes one launch for short messages and two for long ones.

#include <algorithm>
#include <cstdint>

#include <scape/context/cuda.hpp>
#include <scape/detail/base/hash_word.hpp>
#include <scape/detail/base/seal.hpp>
#include <scape/detail/cuda/failure_flag.hpp>
#include <scape/detail/cuda/launch.cuh>

namespace scape::detail {

namespace cuda {

struct message_table {
  static constexpr int capacity = 120;  //!< keeps kernel parameters below 4 KB, for fast launches
  sealed_message of[capacity] = {};
};

//! What a thread block does with the checksum that it has computed. A short message needs only
//! `write` or `check`. A long one is sealed by `write` then `add`, and verified by `subtract` then
//! `check`; only `add` and `subtract` then read its bytes.
enum class seal_action : std::uint8_t { write, add, subtract, check };

//! This thread's terms of the checksum, which does not depend on the message's alignment.
[[nodiscard]] __device__ inline std::uint64_t checksum_terms(sealed_message const& m) {
  constexpr std::int64_t width = sizeof(std::uint64_t);
  auto const stride = std::int64_t{gridDim.x} * blockDim.x;
  auto const aligned = reinterpret_cast<std::uintptr_t>(m.data) % width == 0 ? m.bytes / width : 0;
  auto const* const words = reinterpret_cast<std::uint64_t const*>(m.data);
  auto w = std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x;
  std::uint64_t sum = 0;
#pragma unroll 1
  for (; w + 3 * stride < aligned; w += 4 * stride) {
#pragma unroll
    for (int k = 0; k < 4; ++k) sum += hash_word(words[w + k * stride], w + k * stride);
  }
#pragma unroll 1
  for (; w < aligned; w += stride) sum += hash_word(words[w], w);
#pragma unroll 1
  for (; w * width < m.bytes; w += stride) {
    std::uint64_t word = 0;
    for (int i = 0; i < width && w * width + i < m.bytes; ++i)
      word |= static_cast<std::uint64_t>(m.data[w * width + i]) << 8 * i;
    sum += hash_word(word, w);
  }
  return sum;
}

__device__ inline void use_checksum(sealed_message const& m, seal_key const& key,
                                    seal_action action, unsigned long long sum) {
  if (action == seal_action::add || action == seal_action::subtract) {
    atomicAdd(&m.proof->checksum, action == seal_action::add ? sum : 0 - sum);
    return;
  }
  auto const& alarm = key.alarm;
  int volatile* const failure = key.failure;
  sum += hash_word(hash_word(key.number, m.sender), key.replays == nullptr ? 0 : *key.replays);
  if (action == seal_action::write) {
    bool const failed = *failure != 0 || (alarm.broken != nullptr && *alarm.broken);
    *m.proof = {failed ? sum + 1 : sum, 1};
    return;
  }
  bool const intact = m.proof->checksum == sum && *failure == 0;
  *m.proof = {0, intact ? 1U : 0U};  // erase the checksum, so stale data cannot pass again
  if (intact) return;
  *failure = 1;
  if (alarm.broken != nullptr) *alarm.broken = true;
  if (alarm.sender != nullptr) *alarm.sender = m.sender;
  for (auto* const flag : alarm.also) {
    if (flag != nullptr) *flag = true;
  }
}

//! Checksums message blockIdx.y of the table and applies `action`. The block size must be a
//! multiple of the warp size.
template <int MostThreads>
__global__ void __launch_bounds__(MostThreads)
    sum_messages(message_table const __grid_constant__ messages, seal_key key, seal_action action,
                 bool reads) {
  __shared__ unsigned long long of_warp[MostThreads / warp_size];
  auto const message = messages.of[blockIdx.y];
  unsigned long long sum = reads ? checksum_terms(message) : 0;
  for (int lanes = warp_size / 2; lanes > 0; lanes /= 2) sum += __shfl_down_sync(~0U, sum, lanes);
  if (lane_index() == 0) of_warp[warp_index()] = sum;
  __syncthreads();
  if (threadIdx.x != 0) return;
#pragma unroll 1
  for (unsigned warp = 1; warp < blockDim.x / warp_size; ++warp) sum += of_warp[warp];
  use_checksum(message, key, action, sum);
}

//! Collects messages to seal or verify, and launches the kernels for one message_table at a time.
template <int Threads = 256>
class seal_pass {
 public:
  seal_pass(caller who, cuda_context const& ctx, seal_key const& key, bool checks)
      : who_(who), ctx_(ctx), key_(key), checks_(checks) {}

  void add(sealed_message const& message) {
    longest_ = std::max(longest_, message.bytes);
    table_.of[count_++] = message;
    if (count_ == message_table::capacity) enqueue();
  }
  void enqueue() {
    constexpr int per_warp = 4096, per_block = per_warp * Threads / warp_size;
    auto const run = [&](dim3 grid, int threads, seal_action action, bool reads) {
      launch(who_, ctx_, sum_messages<Threads>, grid, threads, table_, key_, action, reads);
    };
    dim3 const one_each(1, static_cast<unsigned>(count_));
    if (longest_ <= per_block) {
      run(one_each, longest_ <= per_warp ? warp_size : Threads,
          checks_ ? seal_action::check : seal_action::write, true);
    } else {
      if (!checks_) run(one_each, warp_size, seal_action::write, false);
      run(grid_for(who_, longest_, per_block, count_), Threads,
          checks_ ? seal_action::subtract : seal_action::add, true);
      if (checks_) run(one_each, warp_size, seal_action::check, false);
    }
    longest_ = count_ = 0;
  }

 private:
  caller who_;
  cuda_context ctx_;
  seal_key key_;
  bool checks_;
  message_table table_;
  int count_ = 0;
  std::int64_t longest_ = 0;
};

template <class Int>
__global__ void count_replay(Int* replays) {
  *replays = (*replays + 1) % (1 << 30);
}

}  // namespace cuda

//! Enqueues the checksums for the communicator's next collective. each(add) must call add(message)
//! for every outgoing message. Returns the key that check_seals() needs.
template <class Each>
[[nodiscard]] seal_key write_seals(caller who, cuda_context const& ctx, int const* failure_flag,
                                   seal_alarm const& alarm, Each const& each) {
  seal_key key{const_cast<int*>(failure_flag),
               device_failure_flag::count_collectives(failure_flag, 0), nullptr, alarm};
  // Every replay of a graph has the same sequence number, so a replay counter is hashed in too.
  if (is_capturing(who, ctx.stream)) {
    auto* const replays = mapped_int(who).on_device();
    cuda::launch(who, ctx, cuda::count_replay<int>, 1, 1, replays);
    key.replays = replays;
  }
  cuda::seal_pass<> pass(who, ctx, key, false);
  each([&](sealed_message const& message) { pass.add(message); });
  pass.enqueue();
  return key;
}

//! Advances the communicator's sequence number. Call it only once the collective has started: a
//! call that is rejected on a single rank must not put that rank's number out of step.
inline void count_sealed(cuda_context const&, seal_key const& key) {
  device_failure_flag::count_collectives(key.failure, 1);
}

template <class Each>
void check_seals(caller who, cuda_context const& ctx, seal_key const& key, Each const& each) {
  cuda::seal_pass<> pass(who, ctx, key, true);
  each([&](sealed_message const& message) { pass.add(message); });
  pass.enqueue();
}

}  // namespace scape::detail
