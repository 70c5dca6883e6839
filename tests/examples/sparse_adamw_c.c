// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C99 trainer over MPI or NCCL that calls the released functions of sparse_adamw.h.

#include "sparse_adamw_c.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void expect(sparse_adamw_status got, sparse_adamw_status want, char const* text) {
  if (got == want && strstr(sparse_adamw_error(), text) != NULL) return;
  fprintf(stderr, "expected status %d and '%s', got %d: %s\n", want, text, got,
          sparse_adamw_error());
  _Exit(1);
}
static void check(sparse_adamw_status got) { expect(got, SPARSE_ADAMW_OK, ""); }
static void refused(sparse_adamw_status got, char const* text) {
  expect(got, SPARSE_ADAMW_BAD_ARGUMENT, text);
}

static void* element(void* array, bool bfloat16, size_t index) {
  return (char*)array + index * (bfloat16 ? 2 : 4);
}

static sparse_adamw_status create(sparse_adamw_t** optimizer, c_rank const* self,
                                  sparse_adamw_settings settings, size_t count) {
  // Source written for 0.4b leaves `columns` unset, so without damping it may hold anything.
  size_t const columns = settings.damping > 0 ? matrix_columns : SIZE_MAX - (size_t)self->rank;
  sparse_adamw_tensor const tensors[] = {{element(self->weights, settings.bfloat16, bias_length),
                                          matrix_length, true, "matrix", columns},
                                         {self->weights, bias_length, false, NULL, 0},
                                         {NULL, 1, false, "missing", 0}};
#ifdef TRAINER_NCCL
  return sparse_adamw_create_nccl(optimizer, self->comm, self->stream, tensors, count, settings);
#else
  return sparse_adamw_create_mpi(optimizer, MPI_COMM_WORLD, tensors, count, settings);
#endif
}

int64_t c_train(c_rank const* self, sparse_adamw_settings settings, char const* folder,
                sparse_adamw_report* last) {
  sparse_adamw_t* optimizer = NULL;
  int64_t first = -1;
  check(create(&optimizer, self, settings, 2));
  check(sparse_adamw_load(optimizer, folder, &first));
  for (int64_t step = first; step < c_steps; ++step) {
    c_backward(self, settings.bfloat16, step);
    for (size_t m = 0; m < 2; ++m) {
      void* const bias = element(self->gradients, settings.bfloat16, m * model_length);
      void* const matrix = element(bias, settings.bfloat16, bias_length);
      check(sparse_adamw_add_gradient(optimizer, 1, step == step_without_bias ? NULL : bias, m));
      check(sparse_adamw_add_gradient(optimizer, 0, matrix, m));
    }
    check(sparse_adamw_finish_step(optimizer, 0.001F));
    check(sparse_adamw_get_report(optimizer, last));
    if (step + 1 == saved_steps) check(sparse_adamw_save(optimizer, folder));
  }
  check(sparse_adamw_deliver(optimizer));
  check(sparse_adamw_get_report(optimizer, last));
  sparse_adamw_destroy(optimizer);
  return first;
}

void c_check_errors(c_rank const* self, char const* folder) {
  sparse_adamw_t* optimizer = NULL;
  int64_t step = 0;
  sparse_adamw_settings settings = sparse_adamw_defaults();
  refused(create(&optimizer, self, settings, 1), "ramp_steps is not set");
  refused(sparse_adamw_finish_step(optimizer, 1), "optimizer is NULL");
  sparse_adamw_destroy(optimizer);
  settings.ramp_steps = 0;
  refused(create(NULL, self, settings, 1), "optimizer is NULL");
  refused(create(&optimizer, self, settings, 3), "tensor missing is NULL");

  check(create(&optimizer, self, settings, 1));  // another model than the checkpoint's
  expect(sparse_adamw_load(optimizer, folder, &step), SPARSE_ADAMW_BAD_CHECKPOINT, "load");
  refused(sparse_adamw_load(optimizer, folder, NULL), "step is NULL");
  refused(sparse_adamw_save(optimizer, NULL), "folder is NULL");
  refused(sparse_adamw_get_report(optimizer, NULL), "report is NULL");
  refused(sparse_adamw_add_gradient(optimizer, 1, self->gradients, true), "tensor");
  refused(sparse_adamw_finish_step(optimizer, NAN), "learning rate");
  check(sparse_adamw_finish_step(optimizer, 0));
#ifndef TRAINER_NCCL  // over NCCL, a rank that leaves is noticed only at the timeout
  if (self->rank == 0)
    expect(sparse_adamw_finish_step(optimizer, 0), SPARSE_ADAMW_LOST_PEER, "rank 1");
#endif
  sparse_adamw_destroy(optimizer);
}
