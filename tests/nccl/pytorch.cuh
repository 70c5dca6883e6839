// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the Python package calls, with callbacks in the place of torch.distributed.

#include <doctest/doctest.h>

#include <memory>
#include <numeric>
#include <optional>
#include <string>
#include <vector>

#include <scape/comm/threads.hpp>
#include <scape/optim/sparse_optimizer.cuh>

#include "../../examples/pytorch/cpp/optimizer.hpp"
#include "support/nccl_backend.cuh"
#include "support/optimizer_rig.hpp"

namespace pytorch_cases {

using namespace scape::testing;
using scape::pytorch::address;
using scape::pytorch::counts;
using scape::pytorch::element_type;

template <class Context>
constexpr bool on_host = std::same_as<Context, scape::host_context>;

template <class Context>
using buffer = std::conditional_t<on_host<Context>, scape::host_buffer, scape::device_buffer>;

template <class C>
scape::pytorch::process_group group_over(C& comm, typename C::context_type const& ctx,
                                         std::optional<buffer<typename C::context_type>>& memory) {
  auto const bytes = [](address first, std::int64_t size) {
    return std::span(reinterpret_cast<std::byte*>(first), at(size));
  };
  auto const sum = [](counts const& c) {
    return std::accumulate(c.begin(), c.end(), std::int64_t{0});
  };
  auto const waiter = [&ctx](typename C::handle_type&& handle) {
    return [&ctx, h = std::make_shared<typename C::handle_type>(std::move(handle))](bool) {
      h->wait(ctx);
      return true;
    };
  };
  return {.rank = comm.rank(),
          .size = comm.size(),
          .allocate =
              [&memory](std::size_t size) {
                std::vector<std::byte> const zeros(size);
                copy_memory(memory.emplace(size).bytes().data(), zeros.data(), size);
                return reinterpret_cast<address>(memory->bytes().data());
              },
          .all_gather =
              [=, &comm, &ctx](address send, address recv, counts const& c) {
                return waiter(
                    comm.all_gather(ctx, bytes(send, c[at(comm.rank())]), bytes(recv, sum(c)), c));
              },
          .exchange =
              [=, &comm, &ctx](address send, counts const& to, address recv, counts const& from) {
                return waiter(
                    comm.exchange(ctx, bytes(send, sum(to)), to, bytes(recv, sum(from)), from));
              }};
}

struct outcome {
  std::vector<float> weights;
  std::string state;
  bool operator==(outcome const&) const = default;
};

//! Ten steps, of which all ranks skip one.
template <class Element, class C>
outcome trained(C& comm, typename C::context_type const& ctx, address stream) {
  using context = typename C::context_type;
  std::vector<scape::pytorch::tensor> const tensors = {
      {"a", 5000, true}, {"b", 77, false}, {"c", 3000, true}};
  constexpr std::size_t n = 8077;
  std::optional<buffer<context>> memory;
  scape::pytorch::optimizer_of<scape::adamw, context> adamw(
      tensors, {.density = 0.1, .ramp_steps = 5, .max_norm = 1, .chunks = 2},
      group_over(comm, ctx, memory), 1, {.alignment = 128, .balance = 0.1},
      {std::same_as<Element, float> ? element_type::float32 : element_type::bfloat16});
  scape::pytorch::optimizer* const opt = &adamw;
  buffer<context> const weights(n * sizeof(Element)), gradient(n * sizeof(Element));
  auto const at_device = [](auto const& b) {
    auto const first = reinterpret_cast<address>(b.bytes().data());
    return std::vector{first, first + 5000 * sizeof(Element), first + 5077 * sizeof(Element)};
  };
  std::vector<scape::group_arguments> const arguments = {
      {1e-2F, 0.1F}, {1e-2F, 0}, {0, 0}};  // c stays as it is
  copy_memory(opt->memory().arguments, arguments.data(), 3 * sizeof(arguments[0]));
  for (int t = 0; t < 10; ++t) {
    std::vector<scape::pytorch::tensor_settings> const settings = {
        {0.9F, 0.95F, 1e-8F, 1}, {t < 4 ? 0.8F : 0.7F, 0.99F, 1e-6F, 1}, {0.9F, 0.95F, 1e-8F, 0}};
    copy_memory(opt->memory().settings, settings.data(), 3 * sizeof(settings[0]));
    auto const exact = normal_gradient(1, comm.rank(), t, n);
    std::vector<Element> const g(exact.begin(), exact.end());
    copy_memory(gradient.bytes().data(), g.data(), n * sizeof(Element));
    opt->check(at_device(weights), at_device(gradient), stream, false);
    scape::detail::runtime<context>::finish("pytorch_cases", ctx);
    double const skip = t == 7 ? 1 : 0;
    copy_memory(opt->memory().nonfinite, &skip, sizeof(skip));
    opt->reduce(stream);
    opt->update(stream);
    if (t % 2 == 0) opt->wait_for_masks(stream);
    CHECK(opt->report(stream).skipped == (t == 7));
  }
  std::vector<Element> last(n);
  copy_memory(last.data(), weights.bytes().data(), n * sizeof(Element));
  outcome result{{last.begin(), last.end()}, opt->save(stream)};
  counts steps(3);
  copy_memory(steps.data(), opt->memory().steps, 3 * sizeof(steps[0]));
  CHECK(steps == counts{9, 9, 0});
  auto const loaded = opt->read(result.state, stream);
  CHECK(loaded.calls == 10);
  loaded.restore();
  CHECK(opt->save(stream) == result.state);
  return result;
}

TEST_CASE_TEMPLATE("the optimizer of the Python package has the same state on host and device",
                   Element, float, scape::bfloat16) {
  constexpr int ranks = 2;
  if (!nccl_backend::has_ranks(ranks)) return;
  std::vector<outcome> host(ranks), device(ranks);
  scape::run_threads(ranks, [&](scape::thread_communicator& comm) {
    host[at(comm.rank())] = trained<Element>(comm, scape::host_context{}, 0);
  });
  on_ranks(ranks, {}, [&](scape::nccl_communicator& comm, scape::cuda_context const& ctx) {
    device[at(comm.rank())] = trained<Element>(comm, ctx, reinterpret_cast<address>(ctx.stream));
  });
  CHECK(device == host);
  CHECK(host[0].weights == host[1].weights);
  CHECK(host[0].weights[0] != 0);
  CHECK(host[0].weights.back() == 0);
}

}  // namespace pytorch_cases
