// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C trainer without MPI or a common disk, whose ranks may differ in speed. Start it once per
//! rank, with the address of rank 0, the rank, the number of ranks, and a folder for checkpoints.

#include <scape/scape.h>
#include <stdio.h>
#include <stdlib.h>

#include "model.h"

enum { steps = 400, micro_batches = 4 };
static parameters weights, gradient;

static void check(scape_status status) {
  if (status == SCAPE_OK) return;
  fprintf(stderr, "%s\n", scape_last_error());
  _Exit(1);
}

static void validate(int64_t step) {
  printf("step %3d  loss %.6e\n", (int)step, forward_and_backward(&weights, &gradient, 0));
}

static void add_micro_batches(scape_optimizer* optimizer, int64_t step) {
  for (int64_t index = 0;;) {
    bool last = false;
    check(scape_next_micro_batch(optimizer, micro_batches, &index, &last));
    if (index < 0) break;
    forward_and_backward(&weights, &gradient, (unsigned)(1 + step * micro_batches + index));
    check(scape_add_gradient(optimizer, 1, SCAPE_ALL_LAYERS, gradient.b, outputs, last));
    check(scape_add_gradient(optimizer, 0, SCAPE_ALL_LAYERS, gradient.w, matrix_length, last));
  }
}

int main(int argc, char** argv) {
  if (argc != 5) {
    fprintf(stderr, "usage: %s HOST:PORT RANK RANKS FOLDER\n", argv[0]);
    return 2;
  }
  char const *const address = argv[1], *const folder = argv[4];
  int const rank = (int)strtol(argv[2], NULL, 10), ranks = (int)strtol(argv[3], NULL, 10);
  scape_tensor const tensors[] = {
      SCAPE_TENSOR("w", weights.w, 1, outputs, inputs),
      SCAPE_TENSOR("b", weights.b, 1, 1, outputs),
  };
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  check(scape_use_recipe(&settings, SCAPE_RECIPE_RECOMMENDED));
  settings.weight_decay = 0.01F;
  settings.checkpoint_per_site = true;
  scape_transport transport;
  scape_optimizer* optimizer = NULL;
  check(scape_connect_gloo(&transport, address, rank, ranks, &settings));
  check(scape_create_host(&optimizer, &transport, tensors, 2, &settings));

  int64_t step = 0;
  check(scape_load(optimizer, folder, &step));
  validate(step);
  for (; step < steps; ++step) {
    add_micro_batches(optimizer, step);
    check(scape_finish_step(optimizer, 0.01F * (float)(steps - step) / steps));
    if (step == steps / 2 - 1) check(scape_save(optimizer, folder));
  }
  check(scape_deliver(optimizer));
  validate(step);
  scape_destroy(optimizer);
}
