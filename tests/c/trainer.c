// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C99 trainer, which must have the bits of the C++ optimizer and must not wait for a late peer.

#include "trainer.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

void expect_true(bool holds, char const* what) {
  if (holds) return;
  fprintf(stderr, "expected %s\n", what);
  _Exit(1);
}

void expect_status(scape_status got, scape_status want, char const* part_of_message) {
  if (got == want && strstr(scape_last_error(), part_of_message) != NULL) return;
  fprintf(stderr, "expected status %d and '%s', got %d: %s\n", want, part_of_message, got,
          scape_last_error());
  _Exit(1);
}

void check(scape_status status) { expect_status(status, SCAPE_OK, ""); }

scape_settings without_warm_up(void) {
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  settings.ramp_steps = -1;
  return settings;
}

typedef union {
  uint32_t bits;
  float value;
} float_bits;

static size_t bytes_of(scape_format dtype) { return dtype == SCAPE_BFLOAT16 ? 2 : 4; }

float get_value(void const* array, scape_format dtype, size_t index) {
  if (dtype == SCAPE_FLOAT32) return ((float const*)array)[index];
  return (float_bits){.bits = (uint32_t)((uint16_t const*)array)[index] << 16}.value;
}

void set_value(void* array, scape_format dtype, size_t index, float value) {
  if (dtype == SCAPE_FLOAT32) {
    ((float*)array)[index] = value;
  } else {
    ((uint16_t*)array)[index] = (uint16_t)(((float_bits){.value = value}.bits + 0x8000) >> 16);
  }
}

//! Returns a value from -1 to 1 that is exact in bfloat16.
static float noise(size_t seed) {
  uint32_t const mixed = (uint32_t)seed * 2654435761U;
  return (float)(((mixed ^ (mixed >> 15)) * 2246822519U) >> 24) / 128 - 1;
}

void initialize(void* weights, scape_format dtype) {
  for (size_t i = 0; i < model_length; ++i) set_value(weights, dtype, i, noise(i));
}

void backward(void const* weights, void* gradient, scape_format dtype, int rank, int64_t step) {
  size_t const seed = (size_t)(1 + step * rank_count + rank) * model_length;
  for (size_t i = 0; i < model_length; ++i)
    set_value(gradient, dtype, i, (get_value(weights, dtype, i) + noise(seed + i)) / 4);
  if (step == nan_step && rank == 1) set_value(gradient, dtype, up_at, NAN);
}

void list_tensors(c_rank const* self, scape_format dtype, scape_tensor* tensors) {
  char* const all = self->weights;
  size_t const bytes = bytes_of(dtype);
  tensors[0] = (scape_tensor)SCAPE_TENSOR("embedding", all, 1, tokens, width);
  tensors[1] = (scape_tensor)SCAPE_TENSOR(NULL, all + norm_at * bytes, layers, 1, width);
  tensors[2] = (scape_tensor)SCAPE_TENSOR("up", all + up_at * bytes, layers, hidden, width);
  tensors[3] = (scape_tensor)SCAPE_TENSOR("down", all + down_at * bytes, layers, hidden, width);
  tensors[4] = (scape_tensor)SCAPE_TENSOR("head", all + head_at * bytes, 1, classes, width);
  tensors[2].takes_updates = self->up_takes_updates;
  tensors[3].transposed = true;
  tensors[4].undamped = true;
  tensors[4].lr_scale = 0.5F;
  tensors[4].decay_scale = 2;
}

// With NCCL the ranks are threads, and must not communicate while one allocates or frees.
scape_status create(scape_optimizer** optimizer, c_rank const* self, scape_tensor const* tensors,
                    size_t count, scape_settings const* settings) {
#if defined(SCAPE_C_STAGED)
  scape_transport const transport = connect_ranks(self, settings);
  return scape_create_staged(optimizer, &transport, self->stream, tensors, count, settings);
#elif defined(SCAPE_C_HOST)
  scape_transport const transport = connect_ranks(self, settings);
  return scape_create_host(optimizer, &transport, tensors, count, settings);
#elif defined(SCAPE_C_NCCL)
  scape_status const status =
      scape_create_nccl(optimizer, self->comm, self->stream, tensors, count, settings);
  wait_for_all_ranks();
  return status;
#else
  return scape_create_mpi(optimizer, self->comm, tensors, count, settings);
#endif
}

void destroy(scape_optimizer* optimizer) {
  check(scape_wait(optimizer));
  wait_for_all_ranks();
  scape_destroy(optimizer);
  wait_for_all_ranks();
}

static size_t const offsets[] = {embedding_at, norm_at, up_at, down_at, head_at, model_length};

void add_stacks(scape_optimizer* optimizer, c_rank const* self, scape_format dtype, bool last) {
  for (size_t t = 0; t < tensor_count; ++t) {
    char const* const gradient = (char*)self->gradient + offsets[t] * bytes_of(dtype);
    size_t const length = offsets[t + 1] - offsets[t];
    check(scape_add_gradient(optimizer, t, SCAPE_ALL_LAYERS, gradient, length, last));
  }
}

//! Adds the last micro-batch layer by layer, in the order of a backward pass.
static void add_layers(scape_optimizer* optimizer, c_rank const* self, scape_format dtype,
                       bool with_head) {
  char const* const all = self->gradient;
  size_t const bytes = bytes_of(dtype);
  check(scape_add_gradient(optimizer, 4, 0, with_head ? all + head_at * bytes : NULL,
                           with_head ? model_length - head_at : 0, true));
  for (size_t layer = layers; layer-- > 0;) {
    for (size_t t = 3; t > 0; --t) {
      size_t const length = (offsets[t + 1] - offsets[t]) / layers;
      char const* const gradient = all + (offsets[t] + layer * length) * bytes;
      check(scape_add_gradient(optimizer, t, (int)layer, gradient, length, true));
    }
  }
  check(scape_add_gradient(optimizer, 0, 0, all, norm_at, true));
}

scape_report report_of(scape_optimizer* optimizer) {
  scape_report report = SCAPE_REPORT_INITIALIZER;
  check(scape_get_report(optimizer, &report));
  return report;
}

scape_optimizer* start(c_rank const* self, scape_settings const* settings) {
  scape_tensor tensors[tensor_count];
  scape_optimizer* optimizer = NULL;
  initialize(self->weights, settings->dtype);
  list_tensors(self, settings->dtype, tensors);
  check(create(&optimizer, self, tensors, tensor_count, settings));
  return optimizer;
}

//! Trains with two micro-batches, from the folder's checkpoint if there is one.
static scape_report train(c_rank const* self, scape_settings const* settings, char const* folder,
                          int64_t first_step) {
  scape_optimizer* const optimizer = start(self, settings);
  int64_t step = -1;
  check(scape_load(optimizer, folder, &step));
  expect_true(step == first_step, "the checkpoint's step");
  for (; step < step_count; ++step) {
    backward(self->weights, self->gradient, settings->dtype, self->rank, step);
    add_stacks(optimizer, self, settings->dtype, /*last=*/false);
    add_layers(optimizer, self, settings->dtype, step != step_without_head);
    if (step % 2 == 0) check(scape_wait(optimizer));  // It must change no result.
    check(scape_finish_step(optimizer, 0.01F));
    double const next = settings->densities != NULL ? settings->densities[step + 1] : 0;
    expect_true(report_of(optimizer).next_density == next, "the next step's density");
    if (step + 1 == saved_steps) check(scape_save(optimizer, folder));
  }
  check(scape_deliver(optimizer));
  scape_report const last = report_of(optimizer);
  destroy(optimizer);
  return last;
}

void test_bits_of_cpp(c_rank const* self, scape_settings settings, char const* folder) {
  unsigned char weights[sizeof(float) * model_length];
  scape_report want = SCAPE_REPORT_INITIALIZER;
  settings.gradient_divisor = 2;
  train_in_cpp(&settings, self, weights, &want);
  for (int64_t first_step = 0; first_step <= saved_steps; first_step += saved_steps) {
    scape_report const last = train(self, &settings, folder, first_step);
    expect_true(memcmp(self->weights, weights, model_length * bytes_of(settings.dtype)) == 0,
                "the weights of the C++ optimizer");
    expect_true(last.gradient_norm == want.gradient_norm, "the norm of the C++ optimizer");
    expect_true(last.step == step_count - 1 && last.skipped_steps == 1, "one skipped step");
    expect_true(last.transfer_ms >= 0 && last.total_wait_ms >= last.wait_ms &&
                    last.total_wait_ms + last.transfer_ms > 0,
                "the times of a step");
    expect_true((last.bytes_received > 0) == (want.bytes_received > 0), "bytes between nodes");
  }
}

// The defaults continue a run that began without a warm-up as its own settings do.
void test_resumed_warm_up(c_rank const* self, int ranks_per_node, char const* folder) {
  unsigned char weights[sizeof(float) * model_length];
  scape_settings settings = without_warm_up();
  settings.ranks_per_node = ranks_per_node;
  train(self, &settings, folder, 0);
  memcpy(weights, self->weights, sizeof(weights));
  settings.ramp_steps = SCAPE_DEFAULT_RAMP;
  train(self, &settings, folder, saved_steps);
  expect_true(memcmp(self->weights, weights, sizeof(weights)) == 0, "no warm-up after the load");
}

// Two ranks finish a step and add the next gradient before the other two have begun that step. A
// call that waited for the delayed step would end in a timeout.
void test_delay_is_kept(c_rank const* self, int ranks_per_node) {
  enum { late_step = 2 };
  scape_settings settings = without_warm_up();
  settings.ranks_per_node = ranks_per_node;
  scape_optimizer* const optimizer = start(self, &settings);
  bool const is_late = self->rank >= rank_count / 2;
  backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, 0);
  for (int step = 0; step <= late_step + 1; ++step) {
    if (step == late_step) check(scape_wait(optimizer));
    if (step == late_step && is_late) wait_for_all_ranks();
    add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/true);
    report_of(optimizer);
    if (step == late_step + 1 && !is_late) wait_for_all_ranks();
    check(scape_finish_step(optimizer, 0.01F));
    expect_true(report_of(optimizer).step == step - 1, "the previous step's report");
  }
  destroy(optimizer);
}
