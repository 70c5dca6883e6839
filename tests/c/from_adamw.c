// SPDX-License-Identifier: Apache-2.0
//! @file
//! A run that switches from a dense AdamW of its own to scape.

#include <math.h>
#include <string.h>

#include "trainer.h"

enum { adamw_steps = 10, further_steps = 3 };
static float const learning_rate = 0.01F;

typedef struct {
  float weights[model_length], m[model_length], v[model_length];
} adamw_state;

//! This gradient is equal on all ranks, exact in bfloat16, and independent of the weights.
static void fixed_gradient(void* gradient, scape_format dtype, int step) {
  static float const zeros[model_length];
  float values[model_length];
  backward(zeros, values, SCAPE_FLOAT32, 0, step);
  for (size_t i = 0; i < model_length; ++i) set_value(gradient, dtype, i, values[i]);
}

static double norm_of_gradient(int step) {
  float g[model_length];
  double square = 0;
  fixed_gradient(g, SCAPE_FLOAT32, step);
  for (size_t i = 0; i < model_length; ++i) square += (double)g[i] * (double)g[i];
  return sqrt(square);
}

//! Runs the serial reference, with the default settings and the scales of list_tensors().
static adamw_state adamw_after(int steps) {
  adamw_state s = {{0}, {0}, {0}};
  float g[model_length];
  initialize(s.weights, SCAPE_FLOAT32);
  for (int step = 0; step < steps; ++step) {
    float const t = (float)step + 1, clip = (float)fmin(1, 1 / norm_of_gradient(step));
    fixed_gradient(g, SCAPE_FLOAT32, step);
    for (size_t i = 0; i < model_length; ++i) {
      bool const is_norm = i >= norm_at && i < up_at, is_head = i >= head_at;
      float const decay = is_norm ? 0 : is_head ? 0.2F : 0.1F;
      g[i] *= clip;
      s.m[i] = 0.9F * s.m[i] + 0.1F * g[i];
      s.v[i] = 0.95F * s.v[i] + 0.05F * g[i] * g[i];
      float const update =
          s.m[i] / (1 - powf(0.9F, t)) / (sqrtf(s.v[i] / (1 - powf(0.95F, t))) + 1e-8F);
      s.weights[i] -= (is_head ? 0.5F : 1) * learning_rate * (update + decay * s.weights[i]);
    }
  }
  return s;
}

static scape_optimizer* switch_to_scape(c_rank const* self, scape_settings settings) {
  adamw_state const dense = adamw_after(adamw_steps);
  for (size_t i = 0; i < model_length; ++i)
    set_value(self->weights, settings.dtype, i, dense.weights[i]);
  scape_tensor tensors[tensor_count];
  list_tensors(self, settings.dtype, tensors);
  size_t offset = 0;
  for (scape_tensor* t = tensors; t != tensors + tensor_count; ++t) {
    t->first_moment = dense.m + offset;
    t->second_moment = dense.v + offset;
    if (settings.dtype == SCAPE_BFLOAT16) t->master_weights = dense.weights + offset;
    offset += t->layers * t->rows * t->columns;
  }
  settings.adamw_steps = adamw_steps;
  scape_optimizer* optimizer = NULL;
  check(create(&optimizer, self, tensors, tensor_count, &settings));
  return optimizer;
}

static void continue_run(scape_optimizer* optimizer, c_rank const* self, scape_format dtype) {
  for (int step = adamw_steps; step < adamw_steps + further_steps; ++step) {
    fixed_gradient(self->gradient, dtype, step);
    add_stacks(optimizer, self, dtype, /*last=*/true);
    check(scape_finish_step(optimizer, learning_rate));
    report_of(optimizer);
  }
  check(scape_deliver(optimizer));
  expect_true(report_of(optimizer).step == adamw_steps + further_steps - 1, "AdamW's step count");
}

//! Continues twice, the second time from a checkpoint that was saved before the first step.
static scape_report continue_twice(scape_optimizer* optimizer, c_rank const* self,
                                   scape_format dtype, char const* folder) {
  unsigned char first_run[sizeof(float) * model_length];
  size_t const bytes = dtype == SCAPE_FLOAT32 ? sizeof(first_run) : sizeof(first_run) / 2;
  check(scape_save(optimizer, folder));
  continue_run(optimizer, self, dtype);
  scape_report const report = report_of(optimizer);
  memcpy(first_run, self->weights, bytes);

  int64_t step = 0;
  check(scape_load(optimizer, folder, &step));
  expect_true(step == adamw_steps, "AdamW's step count");
  continue_run(optimizer, self, dtype);
  expect_true(memcmp(self->weights, first_run, bytes) == 0, "equal weights after resuming");
  expect_true(report_of(optimizer).gradient_norm == report.gradient_norm,
              "an equal norm after resuming");
  return report;
}

void test_dense_run_continues(c_rank const* self, scape_format dtype, int ranks_per_node,
                              char const* folder) {
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  settings.density = 1;
  settings.format = SCAPE_FLOAT32;
  settings.damping = settings.delay = 0;
  settings.dtype = dtype;
  settings.ranks_per_node = ranks_per_node;
  scape_optimizer* const optimizer = switch_to_scape(self, settings);
  double const reported = continue_twice(optimizer, self, dtype, folder).gradient_norm;
  destroy(optimizer);
  double const norm = norm_of_gradient(adamw_steps + further_steps - 1);
  expect_true(norm > 1 && fabs(reported / norm - 1) < 1e-6, "the norm by which AdamW clips");

  // A bfloat16 weight must be the nearest one, which it is not if the master weights were lost.
  adamw_state const want = adamw_after(adamw_steps + further_steps);
  for (size_t i = 0; i < model_length; ++i) {
    float const rounding = dtype == SCAPE_BFLOAT16 ? ldexpf(1, ilogbf(want.weights[i]) - 8) : 0;
    expect_true(fabsf(get_value(self->weights, dtype, i) - want.weights[i]) < rounding + 1e-6F,
                "the weights of dense AdamW");
  }
}

void test_recipe_from_adamw(c_rank const* self, char const* folder) {
  scape_optimizer* const optimizer = switch_to_scape(self, without_warm_up());
  float const* const weights = self->weights;
  continue_twice(optimizer, self, SCAPE_FLOAT32, folder);
  destroy(optimizer);

  // The sparse steps follow AdamW's direction.
  adamw_state const from = adamw_after(adamw_steps), to = adamw_after(adamw_steps + further_steps);
  float product = 0, own_square = 0, dense_square = 0;
  for (size_t i = 0; i < model_length; ++i) {
    float const own = weights[i] - from.weights[i], dense = to.weights[i] - from.weights[i];
    product += own * dense;
    own_square += own * own;
    dense_square += dense * dense;
  }
  expect_true(product > 0.5F * sqrtf(own_square * dense_square), "AdamW's direction");
}
