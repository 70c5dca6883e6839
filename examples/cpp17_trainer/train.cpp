// SPDX-License-Identifier: Apache-2.0
//! @file
//! Trains with the trainer's own AdamW, then with scape at 10 % on two threads.

#include <cstdio>
#include <exception>

#include "training.hpp"

int main() try {
  using namespace trainer;
  adamw_settings settings;
  settings.ramp_steps = steps / 4;

  model start;
  std::printf("start  loss %.4f\n", validation_loss(start));
  auto dense = train_dense(settings);
  std::printf("dense  loss %.4f\n", validation_loss(dense));
  auto sparse = train_sparse(settings).front();
  double const all_reduce = 2.0 * sizeof(float) * parameters * (ranks - 1) / ranks;
  std::printf("scape  loss %.4f, %lld step skipped, %.1f %% of the bytes\n",
              validation_loss(sparse.net), static_cast<long long>(sparse.last.skipped_steps),
              100 * static_cast<double>(sparse.last.bytes_received) / all_reduce);
} catch (std::exception const& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
