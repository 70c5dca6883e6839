// SPDX-License-Identifier: Apache-2.0
// A host program written against release 0.2a. It is frozen: if it fails, fix scape.
#undef NDEBUG
#include <algorithm>
#include <cassert>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <istream>
#include <limits>
#include <optional>
#include <ostream>
#include <span>
#include <sstream>
#include <stdexcept>
#include <vector>

namespace scape {
class thread_handle;
}

#include <scape/checkpoint.hpp>
#include <scape/scape.hpp>

namespace client_0_2a {

namespace fs = std::filesystem;
using comm_type = scape::thread_communicator;
using floats = std::vector<float>;
using options_type = scape::sparse_optimizer_options;
constexpr std::int64_t n = 512;

template <class Error, class F>
bool throws(F const& f) {
  try {
    f();
  } catch (Error const&) {
    return true;
  }
  return false;
}

void bitmasks() {
  namespace bits = scape::packed_bitmask;
  scape::host_context const ctx;
  floats const x = {0.5F, -3, 0, 2, -1};
  std::vector<scape::mask_word> words(1), others(1);
  scape::bitmask_view const large(words, 5), rest(others, 5);
  bits::pack_if(
      ctx, x, [](float v) { return v * v > 1; }, large);
  assert(words[0] == 0b01010 && bits::count(ctx, large) == 2);
  assert(bits::rank(ctx, large, 3) == 1 && bits::select(ctx, large, 1) == 3);
  floats packed(2), back(5);
  bits::gather(ctx, large, x, std::span(packed));
  bits::scatter(ctx, large, packed, std::span(back));
  assert((back == floats{0, -3, 0, 2, 0}));
  bits::fill(ctx, rest);
  bits::and_not(ctx, rest, large, rest);
  assert(others[0] == 0b10101);
  assert(throws<scape::argument_error>([&] { bits::gather(ctx, large, x, std::span(back)); }));
}

void layouts() {
  scape::layout const layout(
      300, 2,
      {{.name = "matrix", .offset = 0, .length = 280, .lr_scale = 2},
       {.name = "bias", .offset = 280, .length = 20, .policy = scape::span_policy::always}},
      {.boundaries = {0, 200, 300}});
  auto const plan = layout.plan(0.1);
  assert(plan.counts[0] == 20 && plan.counts[1] == 8 + 20 && plan.total() == 48);
  assert(layout.scales(0)[0].lr_scale == 2 && layout.mask_words() == 8);
  assert(layout.value_wire_bytes(plan, 0, sizeof(float)) == 4 * 28);
  assert(layout.model_fingerprint() != scape::layout(300, 2).model_fingerprint());

  scape::host_buffer const memory(scape::workspace_size().add<float>(10).bytes());
  scape::carver carver(memory.bytes(), "client");
  assert(carver.take<float>(10).size() == 10);
  assert(throws<scape::argument_error>([&] { (void)carver.take<float>(1000); }));
}

// On two ranks.
void dense_operations(comm_type& comm) {
  scape::host_context const ctx;
  int const rank = comm.rank();
  std::vector<std::int64_t> const counts = {1, 2};
  floats const own(3, static_cast<float>(rank + 1));
  floats all(3), block(rank + 1);
  scape::thread_handle handle = comm.all_reduce(ctx, std::span(own), std::span(all), std::plus<>());
  handle.wait(ctx);
  assert(all == floats(3, 3));
  comm.reduce_scatter(ctx, own, std::span(block), counts, scape::maximum()).wait(ctx);
  assert(block == floats(rank + 1, 2));
  comm.all_gather(ctx, std::span(own).first(rank + 1), std::span(all), counts).wait(ctx);
  assert((all == floats{1, 2, 2}));
  auto sent = comm.send(ctx, std::span(own), 1 - rank);
  comm.recv(ctx, std::span(all), 1 - rank).wait(ctx);
  sent.wait(ctx);
  assert(all[0] == static_cast<float>(2 - rank));
  comm.broadcast(ctx, std::span(all), 1).wait(ctx);
  comm.barrier(ctx).wait(ctx);
  assert(all == floats(3, 1));
  assert(throws<scape::peer_error>([&] { scape::expect_agreement(ctx, comm, {.step = rank}); }));
}

// One step from the five primitives, on two ranks: each shard sends its last quarter.
void primitives(comm_type& comm) {
  scape::layout const layout(n, 2);
  auto const plan = layout.plan(0.25);
  int const rank = comm.rank();
  scape::host_buffer const scratch(std::max(scape::partitioned_topk_mask_bytes(layout),
                                            scape::sparse_collective_bytes<float>(n)));
  scape::host_context const ctx{scratch.bytes()};
  using ring = scape::lagged_mask_allgather<comm_type>;
  std::vector<scape::mask_word> words(ring::storage_words(layout, 1));
  ring masks(layout, rank, 1, words);
  auto const index = [](std::int64_t i) { return static_cast<float>(i); };
  scape::partitioned_topk_mask(ctx, layout, plan, rank, index, masks.local(0));
  masks.start(ctx, comm, 0);
  auto const mask = masks.wait(ctx, 0);
  assert(mask[2] == 0 && mask[3] == ~scape::mask_word{0} && mask[7] == mask[3]);

  floats const gradient(n, static_cast<float>(rank + 1));
  floats residual(n), sums(64), everywhere(128), weights(n), m(n / 2);
  scape::sparse_reduce_scatter(ctx, comm, layout, plan, mask, std::span(gradient),
                               std::span(residual), 0.5F, std::span(sums));
  assert(sums == floats(64, 1.5F) && residual[0] == gradient[0] / 2 && residual[n - 1] == 0);
  scape::sparse_all_reduce(ctx, comm, layout, plan, mask, std::span(gradient), std::span(residual),
                           1.0F, std::span(everywhere));
  assert(everywhere == floats(128, 3));

  std::vector<std::uint16_t> age(n / 2);
  scape::rebuild_scalars scalars;
  scalars.mean = 0.5F;
  scalars.learning_rate = 0.1F;
  scape::single_buffer_moment_rebuild<scape::adams>(
      ctx, layout, rank, masks.local(0), std::span<float const>(sums), scalars,
      scape::unmasked_moment::hold, {.m = m, .v = {}, .age = age},
      std::span(weights).subspan(layout.begin(rank), n / 2));
  assert(m.back() == 0.75F && m[0] == 0 && age[0] == 1 && age.back() == 0);
  scape::sparse_all_gather(ctx, comm, layout, plan, mask, std::span(weights));
  assert(weights[0] == 0 && weights[n - 1] < 0 && weights[n / 2 - 1] == weights[n - 1]);
}

// Minimizes (w - 1)^2 / 2.
template <class Optimizer, class Options = options_type>
struct training {
  scape::layout layout;
  scape::host_buffer storage, scratch;
  scape::host_context ctx;
  Optimizer opt;
  floats weights = floats(n);

  training(comm_type& comm, Options const& options)
      : layout(n, comm.size()),
        storage(Optimizer::storage_bytes(layout, options)),
        scratch(Optimizer::scratch_bytes(layout, options)),
        ctx{scratch.bytes()},
        opt(comm, layout, options, storage.bytes()) {}

  scape::step_report run(int steps, float factor = 1) {
    scape::step_report report;
    floats gradient(n);
    for (int t = 0; t < steps; ++t) {
      std::ranges::transform(weights, gradient.begin(), [&](float w) { return factor * (w - 1); });
      report = opt.step(ctx, weights, gradient, {.lr = 0.02F});
    }
    return report;
  }
  [[nodiscard]] bool converged() const {
    return std::ranges::all_of(weights, [](float w) { return std::abs(w - 1) < 0.25F; });
  }
};
using sparse = training<scape::sparse_optimizer<scape::adamw, comm_type>>;

void optimizers(comm_type& comm) {
  auto options = options_type::staleness_aware(0.25);
  options.density_ramp_steps = 5;
  options.weight_decay = 1e-3F;
  options.clip_norm = 10;
  options.clip = scape::clip_scope::mean_square;
  options.tau_max = 16;
  options.check_agreement = options.statistics = true;
  sparse t(comm, options);
  auto const first = t.run(1);
  assert(first.step == 0 && first.density == 1 && first.clip_factor < 0.5);
  assert(std::abs(first.gradient_norm - std::sqrt(n)) < 1e-3);
  auto const last = t.run(199);
  assert(t.converged() && last.density == 0.25 && last.residual_norm > 0);
  assert(last.bytes.parameters > 0 && last.bytes.total() < first.bytes.total() / 2);
  assert(scape::packed_bitmask::count(t.ctx, {t.opt.last_mask(), n}) == n / 4);
  assert(t.opt.moments().v.size() == n / 2 && t.opt.residual().size() == n);

  std::stringstream state;
  t.opt.save(t.ctx, state);
  sparse resumed(comm, options);
  resumed.opt.load(resumed.ctx, state);
  resumed.weights = t.weights;
  t.run(3);
  resumed.run(3);
  assert(resumed.weights == t.weights);
  assert(t.run(1, comm.rank() == 0 ? std::numeric_limits<float>::infinity() : 1).skipped);
  assert(t.weights == resumed.weights && t.opt.steps() == 203 && t.opt.skipped_steps() == 1);

  training<scape::dense_optimizer<scape::adamw, comm_type>, scape::adam_options> dense(comm, {});
  sparse whole(comm, options_type::literal(1));
  dense.run(20);
  whole.run(20);
  assert(dense.weights == whole.weights && dense.weights[0] > 0.3F);
}

void float16_wire(comm_type& comm) {
  auto const options = options_type::staleness_aware(0.25);
  training<scape::sparse_optimizer<scape::adamw, comm_type, scape::float16>> half(comm, options);
  sparse full(comm, options);
  assert(half.run(200).bytes.values < full.run(3).bytes.values);
  assert(half.converged());
}

// An optimizer class of the program's own, whose state has one more number.
struct scheduled_optimizer {
  sparse& inner;
  char epoch = 0;

  [[nodiscard]] scape::layout const& parameters() const { return inner.layout; }
  [[nodiscard]] int rank() const { return inner.opt.rank(); }
  [[nodiscard]] std::int64_t steps() const { return inner.opt.steps(); }
  void save(scape::host_context const& ctx, std::ostream& out) {
    inner.opt.save(ctx, out.put(epoch));
  }
  void load(scape::host_context const& ctx, std::istream& in) {
    inner.opt.load(ctx, in.get(epoch));
  }
  void load(scape::host_context const& ctx, std::span<std::istream* const> files) {
    for (auto* const in : files) in->get(epoch);
    inner.opt.load(ctx, files);
  }
};

void checkpoints(fs::path const& root) {
  auto const options = options_type::staleness_aware(0.25);
  floats saved;
  scape::run_threads(2, [&](comm_type& comm) {
    scape::checkpoint_directory folder(root / "plain"), own_folder(root / "own");
    sparse t(comm, options);
    scheduled_optimizer own{t, 7};
    assert(!folder.load(t.ctx, t.opt, t.weights) && !own_folder.load(t.ctx, own, t.weights));
    for (int i = 0; i < 3; ++i) {
      t.run(2);
      folder.save(t.ctx, t.opt, t.weights);
      own_folder.save(t.ctx, own, t.weights);
    }
    if (comm.rank() == 0) saved = t.weights;
  });
  for (auto const* const name : {"plain", "own"}) {
    scape::checkpoint_directory const folder(root / name);
    assert((*folder.newest() == scape::checkpoint_set{6, 2}) && folder.sets().back().step == 6);
    assert(fs::exists(folder.path({6, 2}, 1)) && !fs::exists(folder.path({5, 2}, 1)));
  }
  for (int const ranks : {2, 3}) {
    scape::run_threads(ranks, [&](comm_type& comm) {
      sparse t(comm, options), other(comm, options);
      std::optional<scape::checkpoint_set> const set =
          scape::checkpoint_directory(root / "plain").load(t.ctx, t.opt, t.weights);
      assert(set && set->step == 6 && set->ranks == 2 && t.weights == saved);
      scheduled_optimizer own{other};
      assert(scape::checkpoint_directory(root / "own").load(other.ctx, own, other.weights));
      assert(own.epoch == 7 && own.steps() == 6 && other.weights == saved);
      t.run(2);
      other.run(2);
      assert(t.weights == other.weights && t.weights != saved);
    });
  }
}

void lost_rank() {
  scape::thread_group group(2, {.deadline = std::chrono::seconds(30), .in_flight = 4});
  int named = -1;
  assert(throws<std::logic_error>([&] {
    scape::run_threads(group, [&](comm_type& comm) {
      if (comm.rank() == 1) throw std::logic_error("lost");
      try {
        comm.barrier({}).wait({});
      } catch (scape::peer_error const& e) {
        named = e.peer();
      }
    });
  }));
  assert(named == 1 && group.failure());
}

}  // namespace client_0_2a

int main(int, char** argv) {
  using namespace client_0_2a;
  bitmasks();
  layouts();
  for (auto* const part : {dense_operations, primitives, optimizers, float16_wire}) {
    scape::run_threads(2, part);
  }
  auto const root = fs::path(argv[0]).concat(".c2d1980");
  fs::remove_all(root);
  checkpoints(root);
  fs::remove_all(root);
  lost_rank();
  return 0;
}
