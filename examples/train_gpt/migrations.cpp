// SPDX-License-Identifier: Apache-2.0
#include "train_gpt/migrations.hpp"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <exception>
#include <filesystem>
#include <format>
#include <limits>
#include <span>
#include <sstream>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "support/corpus.hpp"
#include "support/files.hpp"

namespace train_gpt::migrations {
namespace {

//! The file in which release 0.2a kept a whole run: the magic; settings, step, weights, each rank's
//! optimizer state, training curve, validation losses and phase times, every array after its 64-bit
//! length; an FNV-1a hash of the whole.
//! All members throw std::runtime_error or scape::checkpoint_error for a file that cannot be used.
class old_checkpoint {
 public:
  explicit old_checkpoint(std::filesystem::path const& path) {
    constexpr std::string_view magic = "scape train_gpt checkpoint 2\n";
    auto const content = support::read_file(path);
    require(content.starts_with(magic), "it is not a checkpoint of this program");
    auto const body = std::string_view(content).substr(0, content.size() - sizeof(std::uint64_t));
    auto in = std::string_view(content).substr(body.size());
    require(read<std::uint64_t>(in) == support::fnv1a(std::as_bytes(std::span(body))),
            "the checksum does not match");
    in = body;
    take(in, magic.size());
    settings_ = read_text(in);
    read<std::int64_t>(in);  // the step, which the optimizer's state has too
    for (auto left = read<std::uint64_t>(in); left > 0; --left) weights_.push_back(read<float>(in));
    for (auto left = read<std::uint64_t>(in); left > 0; --left) states_.push_back(read_text(in));
    for (auto left = read<std::uint64_t>(in); left > 0; --left) curve_.push_back(read_record(in));
    for (auto left = read<std::uint64_t>(in); left > 0; --left) {
      auto const step = read<std::uint64_t>(in);
      require(step >= 1 && step <= curve_.size(), "a validation loss belongs to no step");
      curve_[step - 1].validation = read<double>(in);
    }
  }

  //! `expected` has lines "flag=value". The error lists the flags that make them match the file.
  void expect_settings(std::string const& expected) const {
    std::istringstream lines(settings_);
    auto const all = '\n' + expected;
    std::string flags;
    for (std::string line; std::getline(lines, line);) {
      bool const compared = all.find('\n' + line.substr(0, line.find('=')) + '=') != all.npos;
      if (compared && all.find('\n' + line + '\n') == all.npos) flags += " --" + line;
    }
    require(flags.empty(), "it was trained with other settings; add" + flags);
  }

  //! Restores optimizer and weights on any number of ranks, and returns the curve so far.
  std::vector<step_record> restore(rank_optimizer& opt, std::span<float> weights) const {
    require(weights.size() == weights_.size(), "it has another number of weights");
    std::vector<std::istringstream> streams(states_.begin(), states_.end());
    std::vector<std::istream*> files(streams.size());
    std::ranges::transform(streams, files.begin(), [](auto& in) { return &in; });
    opt.load(files);
    require(opt.calls() == std::ssize(curve_),
            "its curve and its optimizer are of different steps");
    std::ranges::copy(weights_, weights.begin());
    return curve_;
  }

 private:
  static void require(bool ok, std::string_view why) {
    if (!ok) throw std::runtime_error(std::string(why));
  }
  static std::string_view take(std::string_view& in, std::size_t bytes) {
    require(bytes <= in.size(), "it ends early");
    auto const taken = in.substr(0, bytes);
    in.remove_prefix(bytes);
    return taken;
  }
  template <class T>
  static T read(std::string_view& in) {
    T value{};
    auto const bytes = take(in, sizeof(T));
    std::memcpy(&value, bytes.data(), bytes.size());
    return value;
  }
  static std::string read_text(std::string_view& in) {
    return std::string(take(in, read<std::uint64_t>(in)));
  }
  static step_record read_record(std::string_view& in) {
    step_record r;
    r.step = read<std::int64_t>(in);
    for (auto* value : {&r.loss, &r.lr, &r.sync.density}) *value = read<double>(in);
    auto& b = r.sync.bytes;
    for (auto* bytes : {&b.values, &b.weights, &b.mask, &b.control})
      *bytes = read<std::int64_t>(in);
    take(in, 2 * sizeof(double));  // mask overlap and residual norm, which the curve does not show
    r.sync.gradient_norm = read<double>(in);
    r.sync.skipped = take(in, 8).front() != 0;  // a bool and its padding
    r.validation = std::numeric_limits<double>::quiet_NaN();
    return r;
  }

  std::string settings_;
  std::vector<float> weights_;
  std::vector<std::string> states_;
  std::vector<step_record> curve_;
};

// Release 0.2a named a sparse run by its sparsity in percent.
std::filesystem::path old_checkpoint_path(settings const& s, run const& r) {
  auto name = r.optimizer;
  if (name.starts_with("scape")) {
    name += std::format("-{:g}{}", std::round((1 - r.sync.density) * 1e8) / 1e6,
                        r.name.ends_with("-literal") ? "-literal" : "");
  }
  return s.out / std::format("{}-seed{}.checkpoint", name, r.seed);
}

bool has_begun(settings const& s, run const& r) {
  return std::filesystem::exists(old_checkpoint_path(s, r)) ||
         std::filesystem::exists(checkpoint_folder(s, r));
}

// Whether the run has checkpoints, none of which has a section for damping.
bool is_undamped(settings const& s, run const& r) {
  // A checkpoint stores each section's name after its length; see docs/formats.md.
  constexpr std::string_view section("\7\0\0\0\0\0\0\0damping", 15);
  auto const folder = checkpoint_folder(s, r);
  bool has_checkpoint = std::filesystem::exists(old_checkpoint_path(s, r));
  if (!std::filesystem::is_directory(folder)) return has_checkpoint;
  for (auto const& file : std::filesystem::directory_iterator(folder)) {
    if (!file.is_regular_file() || file.path().extension() != ".scape") continue;
    if (support::read_file(file.path()).find(section) != std::string::npos) return false;
    has_checkpoint = true;
  }
  return has_checkpoint;
}

// Whether the run's curve is sparse in its first step.
bool lacks_warm_up(settings const& s, run const& r) {
  auto const curve = checkpoint_folder(s, r) += ".csv";
  if (!std::filesystem::exists(curve)) return false;
  auto const first = read_curve(curve, 1);
  return !first.empty() && first[0].sync.density < 0.5;
}

}  // namespace

std::optional<int> damping_of_demo(settings const& s) {
  auto const r = make_run(s, "scape-adamw", 0.1, s.seed);
  if (is_undamped(s, r)) return 0;
  if (s.suite == "quick" && lacks_warm_up(s, r)) return 8;
  return std::nullopt;
}

void add_literal_runs(settings const& s, std::vector<run>& runs) {
  if (s.optimizer.empty() && s.suite != "quality") return;
  for (auto const& r : std::exchange(runs, {})) {
    auto literal = r;
    literal.name += "-literal";
    literal.lr = s.lr.value_or(4e-3);
    bool const stored = r.optimizer.starts_with("scape") && has_begun(s, literal);
    if (!stored || s.optimizer.empty() || has_begun(s, r)) runs.push_back(r);
    if (stored) runs.push_back(literal);
  }
}

std::vector<step_record> resume(rank_optimizer& optimizer, std::span<float> weights,
                                settings const& s, run const& r) {
  auto const path = old_checkpoint_path(s, r);
  if (!std::filesystem::exists(path)) return {};
  try {
    old_checkpoint const old(path);
    old.expect_settings(
        std::format("lr={}\nlag={}\nbatch={}\nsteps={}\nwarmup={}\nbeta1={}\nbeta2={}\n"
                    "weight-decay={}\nclip={}\nlayers={}\nwidth={}\nheads={}\ncontext={}\n",
                    r.lr, s.sync.lag, s.batch, s.steps, s.warmup, s.beta1, s.beta2, s.weight_decay,
                    s.clip, s.shape.layers, s.shape.width, s.shape.heads, s.shape.context));
    return old.restore(optimizer, weights);
  } catch (std::exception const& e) {
    throw support::usage_error(std::format("cannot resume from '{}': {}", path.string(), e.what()));
  }
}

}  // namespace train_gpt::migrations
