// SPDX-License-Identifier: Apache-2.0
// A host program written against release 0.2b. It is frozen: if it fails, fix scape.
#undef NDEBUG
#include <algorithm>
#include <array>
#include <cassert>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <limits>
#include <span>
#include <sstream>
#include <string_view>
#include <vector>

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>

namespace client_0_2b {

namespace fs = std::filesystem;
using floats = std::vector<float>;
using counts = std::span<std::int64_t const>;
constexpr std::int64_t n = 600;

template <class Error, class F>
bool throws(F const& f) {
  try {
    f();
  } catch (Error const&) {
    return true;
  }
  return false;
}

// A communicator of the program's own, with only the two byte operations.
struct counting_communicator {
  using context_type = scape::host_context;
  using handle_type = scape::thread_handle;
  scape::thread_communicator& inner;
  int exchanges = 0;

  [[nodiscard]] int rank() const noexcept { return inner.rank(); }
  [[nodiscard]] int size() const noexcept { return inner.size(); }
  handle_type all_gather(context_type const& ctx, std::span<std::byte const> send,
                         std::span<std::byte> recv, counts sizes) {
    return inner.all_gather(ctx, send, recv, sizes);
  }
  handle_type exchange(context_type const& ctx, std::span<std::byte const> send, counts send_sizes,
                       std::span<std::byte> recv, counts recv_sizes) {
    ++exchanges;
    return inner.exchange(ctx, send, send_sizes, recv, recv_sizes);
  }
};
static_assert(scape::communicator<counting_communicator> &&
              scape::communicator<scape::self_communicator>);

struct momentum_sgd {
  static constexpr std::string_view name = "momentum_sgd";
  static constexpr bool keeps_second_moment = false;
  static constexpr bool scores_before_send = false;

  SCAPE_HOST_DEVICE static void update(scape::rule_scalars const& c,
                                       scape::group_arguments const& group, float u, float tau,
                                       float& m, float&, float& w) noexcept {
    m = c.beta1 * m + u;
    w = group.decayed(w, tau) - group.lr * m;
  }
  SCAPE_HOST_DEVICE static float score(scape::rule_scalars const&, float m, float e,
                                       float age) noexcept {
    return (m + e) * (1 + age);
  }
};

scape::layout model(int ranks) {
  using enum scape::span_policy;
  return {n,
          ranks,
          {{.name = "matrix", .offset = 0, .length = 560},
           {.name = "norm", .offset = 560, .length = 30, .policy = always, .group = 1},
           {.name = "padding", .offset = 590, .length = 10, .policy = frozen}}};
}

// Of the mean over the ranks of (w - rank)^2 / 2.
floats gradient_at(floats weights, int rank) {
  for (auto& w : weights) w -= static_cast<float>(rank);
  return weights;
}

struct training {
  using optimizer = scape::sparse_optimizer<momentum_sgd, counting_communicator>;
  static constexpr scape::sparse_optimizer_options options{.density = 0.25,
                                                           .ramp_steps = 10,
                                                           .beta1 = 0.5F,
                                                           .max_norm = 5,
                                                           .format = scape::wire::float8,
                                                           .offload_residual = true};
  counting_communicator comm;
  scape::layout layout = model(comm.size());
  scape::host_buffer storage{optimizer::storage_bytes(layout, options)};
  scape::host_buffer scratch{optimizer::scratch_bytes(layout, options)};
  scape::host_buffer residual{optimizer::residual_bytes(layout)};
  scape::host_pool pool{2};
  scape::host_context ctx{scratch.bytes(), &pool};
  optimizer opt{comm, layout, options, storage.bytes(), residual.bytes()};
  floats weights = floats(n);

  explicit training(scape::thread_communicator& ranks) : comm{ranks} {}
  scape::step_report run(int steps) {
    std::array<scape::group_arguments, 2> const groups = {{{0.05F, 0}, {0.05F, 1}}};
    for (int t = 0; t < steps; ++t) {
      opt.step(ctx, weights, gradient_at(weights, comm.rank()), {.groups = groups});
    }
    return opt.report(ctx);
  }
};

// On three ranks.
void optimizer(scape::thread_communicator& comm) {
  training t(comm);
  auto const first = t.run(1);
  assert(first.step == 0 && first.gradient_norm > 5 && first.clip_factor < 1);
  auto const last = t.run(199);
  assert(t.opt.calls() == 200 && t.opt.settled() && t.comm.exchanges == 200);
  assert(last.density < 0.35 && last.bytes.weights > 0 && last.bytes.values < first.bytes.values);
  assert(std::abs(t.weights[0] - 1) < 0.1F && std::abs(t.weights[570] - 0.5F) < 0.1F);
  assert(t.weights[595] == 0 &&
         scape::gather(t.ctx, comm, t.weights[9]) == floats(3, t.weights[9]));

  std::stringstream file, junk("not a state");
  t.opt.save(t.ctx, file);
  training resumed(comm);
  assert(throws<scape::checkpoint_error>([&] { resumed.opt.load(resumed.ctx, junk); }));
  auto state = resumed.opt.read(resumed.ctx, file);
  resumed.opt.restore(state);
  resumed.weights = t.weights;
  t.run(3);
  resumed.run(3);
  assert(resumed.weights == t.weights);

  floats const bad(n, comm.rank() == 1 ? std::numeric_limits<float>::quiet_NaN() : 0);
  auto const& report = t.opt.step(t.ctx, t.weights, bad, {.lr = 1, .gradient_divisor = 2});
  assert(report.skipped && report.skipped_steps == 1 && t.weights == resumed.weights);
  assert(throws<scape::argument_error>([&] { t.opt.step(t.ctx, t.weights, floats(1), {}); }));
}

// AdamW from the primitives, as in the manual. On three ranks.
void primitives(scape::thread_communicator& comm) {
  scape::layout const layout(n, comm.size());
  auto const rank = comm.rank();
  auto const first = layout.begin(rank), own = layout.shard_size(rank);
  floats weights(n), residual(n), m(own), v(own), rest(own);
  std::vector<std::uint16_t> age(own);
  scape::group_arguments const group{.lr = 0.02F, .weight_decay = 0};
  auto const plan = layout.plan(0.25);

  using masks_type = scape::lagged_mask_allgather<scape::thread_communicator>;
  using memory_type = scape::step_memory<scape::host_context>;
  scape::host_buffer const scratch(
      std::max({scape::partitioned_topk_mask_bytes<scape::host_context>(layout),
                masks_type::scratch_bytes(layout), memory_type::scratch_bytes(layout)}));
  scape::host_context const ctx{scratch.bytes()};
  std::vector<scape::mask_word> words(masks_type::storage_words(layout, 0));
  masks_type masks(layout, rank, 0, words);
  scape::host_buffer const memory(memory_type::bytes(layout, rank, scape::wire::float4));
  memory_type step(layout, rank, scape::wire::float4, {0.9F, 0.95F, 1e-8F}, memory.bytes());

  for (int t = 0; t < 200; ++t) {
    auto const gradient = gradient_at(weights, rank);
    auto const oldest = [&](std::int64_t i) { return static_cast<float>(age[i]); };
    scape::partitioned_topk_mask(ctx, layout, plan, rank, oldest, masks.local(t));
    assert(scape::packed_bitmask::count(ctx, masks.local(t)) == plan.counts[rank]);
    masks.start(ctx, comm, t, plan);
    auto const now = step.next(ctx, masks.wait(ctx, t).data(), plan);
    auto const received = scape::sparse_reduce_scatter(ctx, comm, now, gradient.data(),
                                                       residual.data(), age.data(), step.buffers());
    scape::single_buffer_moment_rebuild<scape::adamw>(
        ctx, now, received, &group, {m.data(), v.data(), age.data(), rest.data()},
        gradient.data() + first, weights.data() + first, step.buffers().returned.data());
    scape::sparse_all_gather(ctx, comm, now, step.buffers(), weights.data());
  }
  assert(std::ranges::all_of(weights, [](float w) { return std::abs(w - 1) < 0.25F; }));
  assert(scape::gather(ctx, comm, weights[300]) == floats(3, weights[300]));
}

void checkpoints(fs::path const& path) {
  floats at_four;
  scape::run_threads(3, [&](scape::thread_communicator& comm) {
    scape::checkpoint_directory folder(path, /*keep=*/1);
    training t(comm);
    assert(!folder.load(t.ctx, t.opt, t.weights));
    for (int i = 0; i < 3; ++i) {
      t.run(2);
      folder.save(t.ctx, t.opt, t.weights);
      if (comm.rank() == 0 && t.opt.calls() == 4) at_four = t.weights;
    }
  });
  scape::checkpoint_directory const look(path);
  auto const [run, step, id, ranks] = *look.newest();
  assert(run == 1 && step == 6 && ranks == 3 && look.sets().size() == 2);
  assert((look.sets().front() == scape::checkpoint_set{1, 4, id, 3}));
  fs::resize_file(look.path(*look.newest(), 1), 100);

  scape::run_threads(2, [&](scape::thread_communicator& comm) {
    scape::checkpoint_directory folder(path);
    training t(comm);
    assert(throws<scape::checkpoint_error>([&] { folder.save(t.ctx, t.opt, t.weights); }));
    auto const [set, passed_over] = *folder.load(t.ctx, t.opt, t.weights);
    assert(set.step == 4 && !passed_over.empty() && t.weights == at_four);
    assert(folder.load(t.ctx, t.opt, t.weights, /*last=*/5)->passed_over.empty());
  });
  assert(look.newest()->step == 4);
}

}  // namespace client_0_2b

int main(int, char** argv) {
  using namespace client_0_2b;
  scape::run_threads(3, optimizer);
  scape::run_threads(3, primitives);
  auto const path = fs::path(argv[0]).concat(".ea9d5b1");
  fs::remove_all(path);
  checkpoints(path);
  fs::remove_all(path);
  assert(throws<scape::peer_error>([] {
    scape::run_threads(2, [](scape::thread_communicator& comm) {
      if (comm.rank() == 0) (void)scape::gather(scape::host_context{}, comm, 1);
    });
  }));
  return 0;
}
