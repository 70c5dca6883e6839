// SPDX-License-Identifier: Apache-2.0
#include "train_gpt/compat.hpp"

#include <fmt/format.h>

#include <cmath>
#include <concepts>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <string>
#include <string_view>
#ifdef SCAPE_EXAMPLES_MPI
#include <scape/comm/mpi.hpp>
#endif

#include "support/files.hpp"
#include "train_gpt/old_checkpoint.hpp"
#ifndef SCAPE_EXAMPLES_QUICK
#include "train_gpt/compat_optimizer.hpp"
#endif

namespace train_gpt::compat {
namespace {

using support::usage_error;

constexpr double least_density = 1e-6;  // of later releases

bool is_sparse(run const& r) { return r.optimizer.starts_with("scape"); }

void use_preset(run& r, settings const& s, bool literal) {
  r.sync.legacy_recipe = true;
  r.lr = s.lr.value_or(literal ? 4e-3 : 2e-3);
  if (!literal) return;
  r.name += "-literal";
  r.sync.statistic = scape::statistic_kind::literal;
  r.sync.moment_scaling = r.sync.step_scaling = scape::age_scaling::none;
}

// A run as 0.2a made it.
run old_run(settings const& s, std::string const& optimizer, double density, std::uint64_t seed,
            bool literal = false) {
  run r{.name = optimizer, .optimizer = optimizer, .sync = s.sync, .seed = seed, .balanced = false};
  r.sync.max_norm = 0;
  r.sync.clip_norm = s.sync.max_norm;
  if (!is_sparse(r)) {
    r.lr = s.lr.value_or(optimizer.ends_with("adamw") ? 8e-3 : 2e-3);
    r.sync.legacy_recipe = true;
    r.sync.density = 1;
    r.sync.ramp_steps = r.sync.lag = 0;
    r.sync.format = scape::wire::float32;
    return r;
  }
  r.name += fmt::format("-{:g}", 100 * density);
  r.sync.density = density;
  r.sync.ramp_steps = s.ramp.value_or(density > 0 && density <= 0.02 ? s.steps / 4 : 0);
  if (!s.compat.wire_given || s.wire == "fp16") r.sync.format = scape::wire::float32;
  use_preset(r, s, literal);
  return r;
}

// Where 0.2a kept this run. It named sparse runs by their sparsity.
std::filesystem::path old_checkpoint_path(settings const& s, run const& r) {
  auto name = r.optimizer;
  if (is_sparse(r)) {
    name += fmt::format("-{:g}{}", std::round((1 - r.sync.density) * 1e8) / 1e6,
                        r.name.ends_with("-literal") ? "-literal" : "");
  }
  return s.out / fmt::format("{}-seed{}.checkpoint", name, r.seed);
}

void check_devices([[maybe_unused]] settings const& s) {
#ifdef SCAPE_EXAMPLES_CUDA
  if (s.comm != "threads") throw usage_error("--device cuda needs --comm threads");
  int const ranks = s.ranks.value_or(4), devices = cuda_devices();
  if (ranks <= devices) return;
  throw usage_error(
      fmt::format("--device cuda: --ranks is {}, the number of CUDA devices {}", ranks, devices));
#else
  throw usage_error("--device cuda: this program was built without -DSCAPE_CUDA=ON");
#endif
}

}  // namespace

void add_options(support::command_line& options, settings& s) {
  using support::one_of;
  options.add_hidden("--preset", &s.compat.preset, one_of({"staleness_aware", "literal"}));
  options.needs("--preset", "--optimizer");
  options.add_hidden("--device", &s.compat.device, one_of({"host", "cuda"}));
  options.also_accept("--wire", one_of({"fp32", "bf16", "fp16"}));
  options.also_accept("--density", support::range(0, least_density));
}

void apply(support::command_line const& options, settings& s) {
  if (s.wire == "fp32") s.wire = "float32";
  if (s.wire == "bf16") s.wire = "bfloat16";
  s.compat.wire_given = options.given("--wire");
  bool const cuda = s.compat.device == "cuda";
  s.compat.old_command = cuda || s.wire == "fp16" || s.sync.density < least_density;
  if ((s.buckets > 0 || s.delay > 0 || s.damping > 0 || !s.recipe_name.empty()) &&
      (s.compat.old_command || !s.compat.preset.empty())) {
    throw usage_error(fmt::format(
        "{} does not work with --preset, --device cuda, --wire fp16 or a --density below 1e-6",
        s.buckets > 0   ? "--buckets"
        : s.delay > 0   ? "--delay"
        : s.damping > 0 ? "--damping"
                        : "--recipe"));
  }
  if (!s.compat.old_command) return;
  if (s.optimizer == "scape-published" || s.suite == "demo" || s.suite == "quick") {
    throw usage_error(
        "--suite quick, scape-published and --suite demo do not work with --device cuda, --wire "
        "fp16 or a "
        "--density below 1e-6");
  }
  if (s.sync.density == 0 && s.ramp.value_or(0) > 0) {
    throw usage_error("--ramp is geometric and cannot end at --density 0");
  }
  if (cuda) check_devices(s);
  if (!options.given("--steps")) s.steps = 4000;
}

void adapt_runs(settings const& s, std::vector<run>& runs) {
  bool const literal = s.compat.preset == "literal", quality = s.suite == "quality";
  if (s.compat.old_command) runs.clear();
  for (auto& r : runs) {
    if (!s.compat.preset.empty() && is_sparse(r)) use_preset(r, s, literal);
  }
  for (std::uint64_t seed = s.seed; seed - s.seed < s.seeds; ++seed) {
    auto const literal_run = old_run(s, "scape-adams", 0.1, seed, true);
    if (!s.compat.old_command) {
      bool const begun = s.resume && std::filesystem::exists(old_checkpoint_path(s, literal_run));
      if (quality && begun && s.damping > 0)
        throw usage_error("--damping does not work with the literal run that --resume continues");
      if (quality && begun) runs.push_back(literal_run);
    } else if (!s.optimizer.empty()) {
      runs.push_back(old_run(s, s.optimizer, s.sync.density, seed, literal));
    } else {
      if (!quality) runs.push_back(old_run(s, "dense-adamw", 1, seed));
      runs.push_back(old_run(s, "dense-adams", 1, seed));
      runs.push_back(old_run(s, "scape-adams", 0.1, seed));
      runs.push_back(old_run(s, "scape-adams", 0.01, seed));
      if (quality) runs.push_back(literal_run);
    }
  }
}

bool resumes_undamped_demo(settings const& s) {
  if (!s.resume) return false;
  // A checkpoint stores each section's name after its length; see docs/formats.md.
  constexpr std::string_view section("\7\0\0\0\0\0\0\0damping", 15);
  auto const r = old_run(s, "scape-adamw", 0.1, s.seed);
  auto const folder = s.out / fmt::format("{}-seed{}", r.name, r.seed);
  bool has_checkpoint = std::filesystem::exists(old_checkpoint_path(s, r));
  if (!std::filesystem::is_directory(folder)) return has_checkpoint;
  for (auto const& file : std::filesystem::directory_iterator(folder)) {
    if (!file.is_regular_file() || file.path().extension() != ".scape") continue;
    if (support::read_file(file.path()).find(section) != std::string::npos) return false;
    has_checkpoint = true;
  }
  return has_checkpoint;
}

#ifndef SCAPE_EXAMPLES_QUICK
template <class Comm>
std::unique_ptr<rank_optimizer> make_optimizer(Comm& comm, scape::layout const& layout,
                                               settings const& s, run const& r) {
  optimizer_choice const choice{r.optimizer.ends_with("adamw"), s.wire == "fp16" && is_sparse(r),
                                r.sync};
#ifdef SCAPE_EXAMPLES_CUDA
  if constexpr (std::same_as<Comm, scape::thread_communicator>) {
    if (s.compat.device == "cuda") return make_cuda_optimizer(comm, layout, choice);
  }
#endif
  return make_chosen<host_optimizer, Comm>(comm, layout, choice);
}

template std::unique_ptr<rank_optimizer> make_optimizer(scape::thread_communicator&,
                                                        scape::layout const&, settings const&,
                                                        run const&);
#ifdef SCAPE_EXAMPLES_MPI
template std::unique_ptr<rank_optimizer> make_optimizer(scape::mpi_communicator&,
                                                        scape::layout const&, settings const&,
                                                        run const&);
#endif
#endif

std::vector<step_record> resume(rank_optimizer& optimizer, std::span<float> weights,
                                settings const& s, run const& r) {
  auto const path = old_checkpoint_path(s, r);
  if (!std::filesystem::exists(path)) return {};
  try {
    old_checkpoint const old(path);
    old.expect_settings(
        fmt::format("lr={}\nlag={}\nbatch={}\nsteps={}\nwarmup={}\nbeta1={}\nbeta2={}\n"
                    "weight-decay={}\nclip={}\nlayers={}\nwidth={}\nheads={}\ncontext={}\n",
                    r.lr, s.sync.lag, s.batch, s.steps, s.warmup, s.beta1, s.beta2, s.weight_decay,
                    s.clip, s.shape.layers, s.shape.width, s.shape.heads, s.shape.context));
    return old.restore(optimizer, weights);
  } catch (std::exception const& e) {
    throw usage_error(fmt::format("cannot resume from '{}': {}", path.string(), e.what()));
  }
}

}  // namespace train_gpt::compat
