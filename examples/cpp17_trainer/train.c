// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C trainer over MPI: it fits a linear map and a bias. The argument is a folder for
//! checkpoints, from which a second run continues.

#include <mpi.h>
#include <stdio.h>

#include "sparse_adamw.h"

enum { inputs = 64, outputs = 32, matrix_length = outputs * inputs, batch = 8, steps = 400 };
static float w[outputs][inputs], b[outputs], dw[outputs][inputs], db[outputs];

static float random_value(unsigned* state) {
  *state = *state * 1664525U + 1013904223U;
  return (float)(*state >> 8) * 0x1p-23F - 1;
}

//! Returns the loss of a batch, and writes its gradient to dw and db.
static float forward_and_backward(unsigned seed) {
  float x[batch][inputs], loss = 0;
  for (int n = 0; n < batch; ++n)
    for (int i = 0; i < inputs; ++i) x[n][i] = random_value(&seed);
  for (int o = 0; o < outputs; ++o) {
    db[o] = 0;
    for (int i = 0; i < inputs; ++i) dw[o][i] = 0;
    for (int n = 0; n < batch; ++n) {
      float error = b[o] - (x[n][o] - x[n][o + outputs] + 1) / 2;
      for (int i = 0; i < inputs; ++i) error += w[o][i] * x[n][i];
      loss += error * error / (batch * outputs);
      db[o] += 2 * error / (batch * outputs);
      for (int i = 0; i < inputs; ++i) dw[o][i] += 2 * error * x[n][i] / (batch * outputs);
    }
  }
  return loss;
}

static void check(sparse_adamw_status status) {
  if (status == SPARSE_ADAMW_OK) return;
  fprintf(stderr, "%s\n", sparse_adamw_error());
  MPI_Abort(MPI_COMM_WORLD, 1);
}

int main(int argc, char** argv) {
  int rank = 0, ranks = 0, provided = 0;
  MPI_Init_thread(&argc, &argv, MPI_THREAD_MULTIPLE, &provided);  // for the delay
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  int64_t step = 0;
  char const* const folder = argc > 1 ? argv[1] : "checkpoints";

  sparse_adamw_tensor const matrix = {w, matrix_length, true, "w", inputs};
  sparse_adamw_tensor const tensors[] = {matrix, {b, outputs, false, "b", 0}};
  sparse_adamw_settings settings = sparse_adamw_defaults();
  settings.damping = 8;
  settings.delay = 1;
  sparse_adamw_t* optimizer;
  check(sparse_adamw_create_mpi(&optimizer, MPI_COMM_WORLD, tensors, 2, settings));
  check(sparse_adamw_load(optimizer, folder, &step));
  if (rank == 0) printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(0));

  for (; step < steps; ++step) {
    forward_and_backward((unsigned)(1 + step * ranks + rank));
    float const learning_rate = 0.01F * (float)(steps - step) / steps;
    check(sparse_adamw_add_gradient(optimizer, 1, db, true));
    check(sparse_adamw_add_gradient(optimizer, 0, dw, true));
    check(sparse_adamw_finish_step(optimizer, learning_rate));
    if (step == steps / 2 - 1) check(sparse_adamw_save(optimizer, folder));
  }
  check(sparse_adamw_deliver(optimizer));
  if (rank == 0) printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(0));
  sparse_adamw_destroy(optimizer);
  MPI_Finalize();
}
