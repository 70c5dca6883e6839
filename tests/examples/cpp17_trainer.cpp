// SPDX-License-Identifier: Apache-2.0
//! @file
//! The C++17 trainer against its own AdamW. This file is C++17 too, as model.hpp asserts.
//! The argument is a folder for checkpoints, which is emptied.

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdio>
#include <cstring>
#include <exception>
#include <filesystem>
#include <fstream>
#include <stdexcept>
#include <string>

#include "cpp17_trainer/training.hpp"

namespace trainer {
namespace {

void expect(bool holds, char const* what) {
  if (!holds) throw std::logic_error(std::string("expected ") + what);
}

bool same_bits(model const& a, model const& b) {
  auto const bytes = [](model const& net) { return static_cast<void const*>(net.weights.data()); };
  return std::memcmp(bytes(a), bytes(b), parameters * sizeof(float)) == 0;
}

void density_one_is_the_dense_run() {
  adamw_settings settings;
  settings.density = 1;
  auto const dense = train_dense(settings);
  auto const sparse = train_sparse(settings).front();
  float largest = 0;
  for (std::size_t i = 0; i < parameters; ++i) {
    auto const difference = std::abs(dense.weights[i] - sparse.net.weights[i]);
    expect(difference <= 1e-5F, "the dense run's weights within 1e-5");
    largest = std::max(largest, difference);
  }
  std::printf("largest difference from the dense run: %.1e\n", largest);
  expect(sparse.last.skipped_steps == 1, "one skipped step at density 1");
}

void the_recipe_learns() {
  adamw_settings settings;
  settings.damping = 8;
  settings.delay = 1;
  model start;
  expect(!same_bits(train_sparse(settings, {}, 1)[0].net, start), "the last step's changes");
  auto whole = train_sparse(settings);
  expect(validation_loss(whole[0].net) < validation_loss(start) / 100, "a hundredth of the loss");
  expect(same_bits(whole[0].net, whole[1].net), "equal replicas");
}

void a_sparse_run_learns_skips_and_resumes(std::filesystem::path const& folder) {
  adamw_settings settings;
  settings.ramp_steps = steps / 4;
  auto whole = train_sparse(settings);
  model start;
  expect(validation_loss(whole[0].net) < validation_loss(start) / 100, "a hundredth of the loss");
  expect(same_bits(whole[0].net, whole[1].net), "equal replicas");
  expect(whole[0].last.skipped_steps == 1, "one skipped step at 10 %");

  std::filesystem::remove_all(folder);
  auto const before = train_sparse(settings, folder, corrupt_step);
  auto const after = train_sparse(settings, folder, corrupt_step + 1);
  expect(same_bits(before[0].net, after[0].net), "no change in the skipped step");
  auto const resumed = train_sparse(settings, folder);
  expect(resumed[0].first_step == corrupt_step + 1, "a start from the checkpoint");
  expect(same_bits(resumed[0].net, whole[0].net), "a bitwise resume");

  for (auto const& file : std::filesystem::directory_iterator(folder))
    std::ofstream(file.path()) << "corrupt";
  std::string message;
  try {
    train_sparse(settings, folder);
  } catch (std::runtime_error const& error) {
    message = error.what();
  }
  expect(message.find("scape::checkpoint_directory") == 0, "scape's error in the trainer");
}

}  // namespace
}  // namespace trainer

int main(int argc, char** argv) try {
  using namespace trainer;
  expect(argc == 2, "a folder as the argument");
  density_one_is_the_dense_run();
  the_recipe_learns();
  a_sparse_run_learns_skips_and_resumes(argv[1]);
  return 0;
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
