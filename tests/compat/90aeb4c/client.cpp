// SPDX-License-Identifier: Apache-2.0
// A host program written against release 0.3. It is frozen: if it fails, fix scape.
#undef NDEBUG
#include <algorithm>
#include <cassert>
#include <cmath>
#include <concepts>
#include <cstdint>
#include <filesystem>
#include <span>
#include <sstream>
#include <vector>

#include <scape/scape.hpp>

namespace client_0_3 {

namespace fs = std::filesystem;
using comm_type = scape::thread_communicator;
using floats = std::vector<float>;
constexpr std::int64_t n = 1024;

static_assert(std::copyable<scape::self_handle> && !std::copyable<scape::thread_handle>);

template <class Error, class F>
bool throws(F const& f) {
  try {
    f();
  } catch (Error const&) {
    return true;
  }
  return false;
}

void layouts() {
  std::vector<scape::parameter_span> const tensors = {{.name = "w1", .offset = 0, .length = 600},
                                                      {.name = "w2", .offset = 600, .length = 300},
                                                      {.name = "w3", .offset = 900, .length = 400}};
  scape::layout const layout(1300, 2, tensors,
                             {.boundaries = scape::tensor_boundaries(tensors, 2)});
  assert(layout.begin(1) == 600 && layout.plan(0.1).total() == 130);
  assert(throws<scape::argument_error>([] { scape::thread_group(scape::max_thread_ranks + 1); }));
}

// On two ranks, with every fourth element selected.
void collectives(comm_type& comm) {
  scape::layout const layout(n, comm.size());
  std::vector<scape::mask_word> mask(layout.mask_words());
  scape::pack_global_mask(
      {}, layout, [](std::int64_t i) { return i % 4 == 0; }, mask);
  auto const plan = scape::plan_from_mask({}, layout, mask);
  assert(plan.total() == n / 4);
  auto const format = scape::wire::bfloat16;
  scape::host_buffer const scratch(
      std::max({scape::sparse_all_reduce_bytes(layout, plan, format),
                scape::sparse_reduce_scatter_bytes(layout, plan, format),
                scape::sparse_all_gather_bytes(layout, plan, format)}));
  scape::host_context const ctx{scratch.bytes()};

  auto const own = static_cast<float>(comm.rank() + 1);
  floats gradient(n, own), residual(n), sums(n / 4), own_sums(n / 8), error(n / 2);
  scape::sparse_all_reduce(ctx, comm, layout, plan, mask, gradient, sums, format);
  scape::scatter_selected(ctx, layout, plan, mask, sums, gradient);
  assert(sums == floats(n / 4, 3) && gradient[4] == 3 && gradient[5] == own);

  scape::reduce_scatter_handle<comm_type> handle = scape::sparse_reduce_scatter_start(
      ctx, comm, layout, plan, mask, gradient, residual, 0.5F, own_sums, format);
  handle.wait({});
  assert(own_sums == floats(n / 8, 3) && residual[4] == 0 && residual[5] == own / 2);

  floats weights(n, 1);
  scape::sparse_all_gather(ctx, comm, layout, plan, mask, own_sums, weights, format,
                           scape::gather_mode::add, error);
  assert(weights[0] == 4 && weights[1] == 1 && weights[n - 4] == 4);
  assert(throws<scape::argument_error>(
      [&] { scape::sparse_all_reduce(ctx, comm, layout, plan, mask, gradient, error, format); }));

  floats loss = {own};
  comm.all_reduce(ctx, loss, std::span(loss), scape::maximum()).wait(ctx);
  assert(loss[0] == 2);
}

// One step from the five primitives, as in the manual.
void primitives(comm_type& comm) {
  scape::layout const layout(n, comm.size());
  auto const plan = layout.plan(0.25);
  int const rank = comm.rank();
  auto const first = layout.begin(rank), shard = layout.shard_size(rank);
  using mask_ring = scape::lagged_mask_allgather<comm_type>;
  scape::host_buffer const scratch(
      std::max({scape::partitioned_topk_mask_bytes(layout), mask_ring::scratch_bytes(layout),
                scape::sparse_reduce_scatter_bytes(layout, plan, scape::wire::float4)}));
  scape::host_context const ctx{scratch.bytes()};

  floats gradient(n, 1), weights(n), residual(n), sums(plan.counts[rank]);
  std::vector<scape::mask_word> storage(mask_ring::storage_words(layout, 1));
  mask_ring masks(layout, rank, 1, storage);
  auto const index = [](std::int64_t i) { return static_cast<float>(i); };
  scape::partitioned_topk_mask(ctx, layout, plan, rank, index, masks.local(0));
  masks.start(ctx, comm, 0, plan);
  auto const mask = masks.wait(ctx, 0);
  scape::const_bitmask_view const selected(masks.local(0), shard);
  assert(scape::packed_bitmask::select(ctx, selected, 0) == shard * 3 / 4);
  scape::sparse_reduce_scatter(ctx, comm, layout, plan, mask, gradient, residual, 0.125F, sums,
                               scape::wire::float4);
  assert(std::abs(sums[0] - 0.25F) < 1e-3F && residual[0] == 0.125F);

  floats m(shard), v(shard), updated(sums.size());
  std::vector<std::uint16_t> age(shard);
  scape::rebuild_schedule<scape::host_context> schedule(layout, rank, {.beta1 = 0.875F});
  schedule.set(ctx, {.lr = 0.01F, .weight_decay = 0});
  scape::single_buffer_moment_rebuild<scape::adamw>(
      ctx, schedule, masks.local(0), sums, {.m = m, .v = v, .age = age}, {},
      std::span(weights).subspan(first, shard), updated);
  assert(m[0] == 0 && m.back() > 0 && std::abs(updated[0] + 0.01F) < 1e-4F);
}

// Minimizes the mean over four ranks of (w - rank)^2 / 2.
template <class Optimizer>
void train(Optimizer& opt, floats& weights, int rank, int steps) {
  for (floats gradient; steps > 0; --steps) {
    gradient = weights;
    for (auto& g : gradient) g -= static_cast<float>(rank);
    opt.step(weights, gradient, {.lr = 0.02F});
  }
}

template <class Ranks>
void optimizer(comm_type& job, Ranks& ranks, fs::path const& path) {
  scape::layout const layout(n, job.size());
  scape::sparse_optimizer_options const options{.density = 0.25, .ramp_steps = 20, .max_norm = 100};
  auto opt = scape::make_optimizer<scape::adamw>(ranks, layout, options);
  floats weights(n), restored(n);
  scape::checkpoint_directory checkpoints(path);
  assert(!checkpoints.load(opt.context(), opt, weights));
  train(opt, weights, job.rank(), 200);
  auto const report = opt.report();
  assert(report.step == 199 && report.density == 0.25 && report.bytes.total() > 0);
  assert(std::ranges::all_of(weights, [](float w) { return std::abs(w - 1.5F) < 0.25F; }));
  checkpoints.save(opt.context(), opt, weights);
  assert(checkpoints.newest()->step == 200);

  auto resumed = scape::make_optimizer<scape::adamw>(ranks, layout, options);
  auto const loaded = checkpoints.load(resumed.context(), resumed, restored);
  assert(loaded == checkpoints.newest() && loaded->step == 200 && resumed.calls() == 200);
  train(opt, weights, job.rank(), 3);
  train(resumed, restored, job.rank(), 3);
  assert(restored == weights);
  assert(scape::gather(scape::host_context{}, job, weights[9]) == floats(4, weights[9]));

  std::stringstream junk("not a state");
  assert(throws<scape::checkpoint_error>([&] { resumed.load(junk); }));
}

}  // namespace client_0_3

int main(int, char** argv) {
  using namespace client_0_3;
  layouts();
  scape::run_threads(2, collectives);
  scape::run_threads(2, primitives);
  auto const root = fs::path(argv[0]).concat(".90aeb4c");
  fs::remove_all(root);
  scape::run_threads(4, [&](comm_type& job) {
    optimizer(job, job, root / "flat");
    auto nodes = scape::make_hierarchy(job, /*ranks_per_node=*/2);
    assert(nodes.nodes() == 2 && nodes.local_rank() == job.rank() % 2);
    optimizer(job, nodes, root / "hierarchical");
  });
  fs::remove_all(root);
  return 0;
}
