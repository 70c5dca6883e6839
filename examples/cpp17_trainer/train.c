// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C trainer over MPI with the deprecated functions of sparse_adamw.h. ../c_interface has the
//! current form. The argument is a folder for checkpoints, from which a second run continues.

#include <mpi.h>
#include <stdio.h>

#include "../c_interface/model.h"
#include "sparse_adamw.h"

enum { steps = 400 };
static parameters weights, gradient;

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

  sparse_adamw_tensor const matrix = {weights.w, matrix_length, true, "w", inputs};
  sparse_adamw_tensor const tensors[] = {matrix, {weights.b, outputs, false, "b", 0}};
  sparse_adamw_settings settings = sparse_adamw_defaults();
  settings.damping = 8;
  settings.delay = 1;
  settings.ramp_steps = 64;
  sparse_adamw_t* optimizer;
  check(sparse_adamw_create_mpi(&optimizer, MPI_COMM_WORLD, tensors, 2, settings));
  check(sparse_adamw_load(optimizer, folder, &step));
  if (rank == 0)
    printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(&weights, &gradient, 0));

  for (; step < steps; ++step) {
    forward_and_backward(&weights, &gradient, (unsigned)(1 + step * ranks + rank));
    float const learning_rate = 0.01F * (float)(steps - step) / steps;
    check(sparse_adamw_add_gradient(optimizer, 1, gradient.b, true));
    check(sparse_adamw_add_gradient(optimizer, 0, gradient.w, true));
    check(sparse_adamw_finish_step(optimizer, learning_rate));
    if (step == steps / 2 - 1) check(sparse_adamw_save(optimizer, folder));
  }
  check(sparse_adamw_deliver(optimizer));
  if (rank == 0)
    printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(&weights, &gradient, 0));
  sparse_adamw_destroy(optimizer);
  MPI_Finalize();
}
