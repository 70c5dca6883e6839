// SPDX-License-Identifier: Apache-2.0
#include <cstddef>

#include <scape/context/cuda.hpp>

#include "nonfinite.hpp"

namespace scape::pytorch {
namespace {

constexpr unsigned threads = 256;
constexpr std::uintptr_t width = sizeof(uint4), block_bytes = width * 16 * threads;

struct tensor_table {
  //! The most tensors per launch. The kernel's binary search needs a power of two.
  static constexpr unsigned capacity = 128;
  std::uintptr_t begin[capacity], end[capacity];
  unsigned first_block[capacity];
  unsigned count;
};

//! Sets `*flag` to `value` if it finds an Inf or a NaN. Each block reads block_bytes of one tensor.
__global__ void __launch_bounds__(threads)
    find_full_exponents(tensor_table const __grid_constant__ table, std::uint32_t exponents,
                        std::uint8_t* flag, std::uint8_t value) {
  unsigned t = 0;
  for (auto step = tensor_table::capacity / 2; step > 0; step /= 2) {
    if (t + step < table.count && table.first_block[t + step] <= blockIdx.x) t += step;
  }
  auto const begin = table.begin[t] + (blockIdx.x - table.first_block[t]) * block_bytes;
  auto const end = min(begin + block_bytes, table.end[t]);
  auto const body = min((begin + width - 1) / width * width, end);
  auto const tail = max(end / width * width, body);

  // Inf and NaN have all exponent bits set, so adding 1 to their exponent carries into the sign
  // bit.
  std::uint32_t const ones = exponents & ~(exponents << 1);
  std::uint32_t sums = 0;
  auto const add = [&](std::uint32_t word) { sums |= (word & exponents) + ones; };
  auto const add_halves = [&](std::uintptr_t from, std::uintptr_t to) {
    if (auto const at = from + sizeof(std::uint16_t) * threadIdx.x; at < to)
      add(std::uint32_t{*reinterpret_cast<std::uint16_t const*>(at)} << at % 4 * 8);
  };
  add_halves(begin, body);
#pragma unroll 4
  for (auto at = body + threadIdx.x * width; at < tail; at += threads * width) {
    auto const words = __ldg(reinterpret_cast<uint4 const*>(at));
    add(words.x), add(words.y), add(words.z), add(words.w);
  }
  add_halves(tail, end);
  if ((sums & ~exponents) != 0) *flag = value;
}

}  // namespace

void flag_nonfinite(std::vector<std::pair<std::uintptr_t, std::uintptr_t>> const& tensors,
                    std::uint32_t exponents, std::uintptr_t flag, std::uint8_t value,
                    std::uintptr_t stream) {
  for (std::size_t next = 0; next < tensors.size();) {
    tensor_table table{};
    unsigned blocks = 0;
    for (; next < tensors.size() && table.count < tensor_table::capacity; ++table.count) {
      auto const [address, bytes] = tensors[next++];
      table.begin[table.count] = address;
      table.end[table.count] = address + bytes;
      table.first_block[table.count] = blocks;
      blocks += static_cast<unsigned>((bytes + block_bytes - 1) / block_bytes);
    }
    if (blocks == 0) continue;
    cudaLaunchConfig_t config = {};
    config.gridDim = dim3(blocks);
    config.blockDim = dim3(threads);
    config.stream = reinterpret_cast<cudaStream_t>(stream);
    detail::check_cuda(cudaLaunchKernelEx(&config, find_full_exponents, table, exponents,
                                          reinterpret_cast<std::uint8_t*>(flag), value),
                       "flag_nonfinite", "a kernel launch");
  }
}

}  // namespace scape::pytorch
