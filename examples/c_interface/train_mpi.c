// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C trainer over MPI, with the recommended recipe. The argument is a folder for checkpoints,
//! from which a second run continues.

#include <mpi.h>
#include <scape/scape.h>
#include <stdio.h>

#include "model.h"

enum { steps = 400, log_interval = 100 };
static parameters weights, gradient;

static void check(scape_status status) {
  if (status == SCAPE_OK) return;
  fprintf(stderr, "%s\n", scape_last_error());
  MPI_Abort(MPI_COMM_WORLD, 1);
}

static void validate(int64_t step) {
  printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(&weights, &gradient, 0));
}

//! Prints the ranks' mean loss, and how long the previous step's communication outlasts this step's
//! compute. The reduction waits for the network, so most steps omit it.
static void log_step(scape_optimizer* optimizer, int rank, int ranks, float loss, double begin) {
  double const computed = MPI_Wtime();
  check(scape_wait(optimizer));
  double const waited = MPI_Wtime() - computed;
  float sum = 0;
  MPI_Reduce(&loss, &sum, 1, MPI_FLOAT, MPI_SUM, 0, MPI_COMM_WORLD);
  if (rank != 0) return;
  printf("  training loss %.2e, compute %.2f ms, then waited %.2f ms\n", sum / (float)ranks,
         1e3 * (computed - begin), 1e3 * waited);
}

int main(int argc, char** argv) {
  char const* const folder = argc > 1 ? argv[1] : "checkpoints";
  int rank = 0, ranks = 0, provided = 0;
  int64_t step = 0;
  MPI_Init_thread(&argc, &argv, MPI_THREAD_MULTIPLE, &provided);  // The delay runs on a thread.
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);

  scape_tensor const tensors[] = {
      SCAPE_TENSOR("w", weights.w, 1, outputs, inputs),  // layers, rows, columns
      SCAPE_TENSOR("b", weights.b, 1, 1, outputs),
  };
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  check(scape_use_recipe(&settings, SCAPE_RECIPE_RECOMMENDED));
  settings.weight_decay = 0.01F;  // Keep your AdamW's betas, weight decay and clipping.
  scape_optimizer* optimizer = NULL;
  check(scape_create_mpi(&optimizer, MPI_COMM_WORLD, tensors, 2, &settings));
  check(scape_load(optimizer, folder, &step));
  if (rank == 0) validate(step);

  for (; step < steps; ++step) {
    double const begin = MPI_Wtime();
    float const learning_rate = 0.01F * (float)(steps - step) / steps;
    float const loss =
        forward_and_backward(&weights, &gradient, (unsigned)(1 + step * ranks + rank));
    check(scape_add_gradient(optimizer, 1, SCAPE_ALL_LAYERS, gradient.b, outputs, true));
    check(scape_add_gradient(optimizer, 0, SCAPE_ALL_LAYERS, gradient.w, matrix_length, true));
    if ((step + 1) % log_interval == 0) log_step(optimizer, rank, ranks, loss, begin);
    check(scape_finish_step(optimizer, learning_rate));
    if (step == steps / 2 - 1) check(scape_save(optimizer, folder));
  }
  check(scape_deliver(optimizer));  // Applies the last, delayed update.
  if (rank == 0) validate(step);
  scape_destroy(optimizer);
  MPI_Finalize();
}
