// SPDX-License-Identifier: Apache-2.0
//! @file
//! Mistakes that give a warning, and the initializers for callers without macros.

#include <math.h>
#include <string.h>

#include "trainer.h"

static scape_optimizer* create_with(c_rank const* self, scape_tensor const* tensors,
                                    scape_settings const* settings) {
  scape_optimizer* optimizer = NULL;
  initialize(self->weights, SCAPE_FLOAT32);
  check(create(&optimizer, self, tensors, tensor_count, settings));
  return optimizer;
}

static void take_step(scape_optimizer* optimizer, c_rank const* self, float learning_rate) {
  backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, 0);
  add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/true);
  check(scape_finish_step(optimizer, learning_rate));
  report_of(optimizer);
}

// The run has the bits of one in which all ranks pass rank 0's rate.
void test_other_rates(c_rank const* self, int ranks_per_node, int delay) {
  scape_settings settings = without_warm_up();
  scape_tensor tensors[tensor_count];
  float weights[2][model_length];
  settings.ranks_per_node = ranks_per_node;
  settings.delay = delay;
  list_tensors(self, SCAPE_FLOAT32, tensors);
  for (int differs = 0; differs < 2; ++differs) {
    scape_optimizer* const optimizer = create_with(self, tensors, &settings);
    for (int step = 0; step < 3; ++step)
      take_step(optimizer, self, 0.01F / (float)(1 + step + differs * step * self->rank));
    check(scape_deliver(optimizer));
    destroy(optimizer);
    memcpy(weights[differs], self->weights, sizeof(weights[0]));
    expect_warnings(self, differs * rank_count, "use the learning rate of rank 0");
  }
  for (size_t i = 0; i < model_length; ++i)
    expect_true(weights[0][i] == weights[1][i], "the weights of a run at rank 0's rate");
}

void test_bad_checkpoints(c_rank const* self, char const* folder) {
  scape_settings const settings = without_warm_up();
  scape_tensor tensors[tensor_count];
  int64_t step = 0;
  list_tensors(self, SCAPE_FLOAT32, tensors);
  scape_optimizer* const optimizer = create_with(self, tensors, &settings);
  check(scape_save(optimizer, folder));
  take_step(optimizer, self, 0.01F);
  check(scape_wait(optimizer));
  float const sound = get_value(self->weights, SCAPE_FLOAT32, head_at);
  if (self->rank == 2) set_value(self->weights, SCAPE_FLOAT32, head_at, 2);
  expect_status(scape_save(optimizer, folder), SCAPE_BAD_CHECKPOINT, "and of rank 2 differ");
  set_value(self->weights, SCAPE_FLOAT32, head_at, NAN);
  expect_status(scape_save(optimizer, folder), SCAPE_BAD_CHECKPOINT, "NaN or infinite");
  set_value(self->weights, SCAPE_FLOAT32, head_at, sound);

  for (int removes = 0; removes < 2; ++removes) {
    check(scape_save(optimizer, folder));
    if (self->rank == 0) damage_file(folder, ".step-1.rank-3-", removes);
    wait_for_all_ranks();
    check(scape_load(optimizer, folder, &step));
    expect_true(step == 0, "the older checkpoint");
    expect_warnings(self, 1, removes ? "step 1 has only 3 of its 4 files" : ".step-1.rank-3-");
    take_step(optimizer, self, 0.01F);
    check(scape_wait(optimizer));
  }
  destroy(optimizer);
}

//! Loads the folder into a model whose embedding has `rows` rows.
static scape_status load_reshaped(c_rank const* self, char const* folder, size_t rows,
                                  scape_settings const* settings) {
  scape_tensor tensors[tensor_count];
  int64_t step = 0;
  list_tensors(self, SCAPE_FLOAT32, tensors);
  tensors[0].rows = rows;
  tensors[0].columns = norm_at / rows;
  scape_optimizer* const optimizer = create_with(self, tensors, settings);
  set_value(self->weights, SCAPE_FLOAT32, 0, 2);
  scape_status const status = scape_load(optimizer, folder, &step);
  destroy(optimizer);
  expect_true((get_value(self->weights, SCAPE_FLOAT32, 0) == 2) == (status != SCAPE_OK),
              "new weights only after a successful load");
  return status;
}

void test_other_shapes(c_rank const* self, char const* folder) {
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  scape_tensor tensors[tensor_count];
  list_tensors(self, SCAPE_FLOAT32, tensors);
  scape_optimizer* const optimizer = create_with(self, tensors, &settings);
  check(scape_save(optimizer, folder));
  destroy(optimizer);

  check(load_reshaped(self, folder, tokens / 3, &settings));
  expect_warnings(self, rank_count, "21 rows and 12 columns, and now has 7 rows and 36 columns");
  settings.ranks_per_node = 2;  // Only the ranks with the first node part read that matrix.
  settings.buckets = 1;
  expect_status(load_reshaped(self, folder, width, &settings), SCAPE_BAD_CHECKPOINT,
                "set allow_reshape");
  expect_warnings(self, 0, "");
  settings = (scape_settings)SCAPE_SETTINGS_INITIALIZER;
  settings.allow_reshape = true;
  check(load_reshaped(self, folder, width, &settings));
  expect_warnings(self, rank_count, "now has 12 rows and 21 columns");
}

void test_initializers(void) {
  scape_settings const recommended = SCAPE_SETTINGS_INITIALIZER;
  scape_settings s;
  scape_tensor t;
  s.allow_reshape = true;
  check(scape_init_settings(&s, sizeof(s)));
  expect_true(s.size == sizeof(s) && !s.allow_reshape && s.beta1 == recommended.beta1 &&
                  s.ramp_steps == SCAPE_DEFAULT_RAMP &&
                  s.timeout_seconds == recommended.timeout_seconds,
              "the recommended settings");
  check(scape_init_tensor(&t, sizeof(t), "bias", &s, 2, 1, 3));
  expect_true(t.size == sizeof(t) && t.weights == &s && t.layers == 2 && t.columns == 3 &&
                  t.lr_scale == 1 && t.decay_scale == 0 && t.master_weights == NULL,
              "the defaults of a bias");
  // The first release's settings ended before least_density.
  expect_status(scape_init_settings(&s, offsetof(scape_settings, least_density) - 8),
                SCAPE_BAD_ARGUMENT, "`size` of settings");
  expect_status(scape_init_settings(NULL, sizeof(s)), SCAPE_BAD_ARGUMENT, "settings is NULL");
  expect_status(scape_init_tensor(&t, sizeof(t) + 8, "", &s, 1, 1, 1), SCAPE_BAD_ARGUMENT,
                "`size` of tensor");
}
