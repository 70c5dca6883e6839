// SPDX-License-Identifier: Apache-2.0
#include "trainer.h"

#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <scape/scape.h>

static struct trainer_job job;
static scape_optimizer* optimizer;

static char const* error_of(scape_status status) {
  return status == SCAPE_OK ? nullptr : scape_last_error();
}

static size_t rows_of(size_t tensor) { return tensor % 2 == 0 ? (size_t)job.width : 1; }

static char const* create(scape_optimizer** result, char const* address, int ranks) {
  size_t const count = 2 * (size_t)job.layers;
  scape_tensor* const tensors = malloc(count * sizeof(scape_tensor));
  if (tensors == nullptr) return "out of memory";
  float* weights = job.weights;
  for (size_t i = 0; i < count; ++i) {
    tensors[i] = (scape_tensor)SCAPE_TENSOR(nullptr, weights, 1, rows_of(i), job.width);
    weights += rows_of(i) * (size_t)job.width;
  }
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  settings.ramp_steps = job.ramp_steps;
  scape_transport transport;
  scape_status status = scape_connect_gloo(&transport, address, job.rank, ranks, &settings);
  if (status == SCAPE_OK) status = scape_create_host(result, &transport, tensors, count, &settings);
  free(tensors);
  return error_of(status);
}

char const* trainer_start(struct trainer_job const* given, char const* address) {
  job = *given;
  return create(&optimizer, address, job.ranks);
}

char const* trainer_step(void) {
  float const* gradient = job.gradient + job.layers * job.width * (job.width + 1);
  for (size_t i = 2 * (size_t)job.layers; i-- > 0;) {
    size_t const length = rows_of(i) * (size_t)job.width;
    gradient -= length;
    if (scape_add_gradient(optimizer, i, 0, gradient, length, true) != SCAPE_OK)
      return scape_last_error();
  }
  return error_of(scape_finish_step(optimizer, 1e-3F));
}

char const* trainer_deliver(void) { return error_of(scape_deliver(optimizer)); }

char const* trainer_save(char const* folder) { return error_of(scape_save(optimizer, folder)); }

char const* trainer_load(char const* folder) {
  int64_t step = 0;
  if (scape_load(optimizer, folder, &step) != SCAPE_OK) return scape_last_error();
  return step > 0 ? nullptr : "the folder has no checkpoint";
}

char const* trainer_regroup(char const* address) {
  scape_optimizer* next = nullptr;
  int64_t step = 0;
  char const* error = job.rank < job.ranks - 1 ? create(&next, address, job.ranks - 1) : nullptr;
  if (error == nullptr) error = error_of(scape_regroup(next, optimizer, optimizer, &step));
  scape_destroy(optimizer);
  optimizer = next;
  return error;
}

char const* trainer_close(void) {
  scape_destroy(optimizer);
  optimizer = nullptr;
  return nullptr;
}
