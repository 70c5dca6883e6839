// SPDX-License-Identifier: Apache-2.0
//! @file
//! Null pointers, wrong sizes, calls out of order and a late peer give a status and a message.

#include <math.h>
#include <stdlib.h>

#include "trainer.h"

static void refused(scape_status got, char const* part_of_message) {
  expect_status(got, SCAPE_BAD_ARGUMENT, part_of_message);
}

static void give_moments(scape_settings* settings, scape_tensor* tensors) {
  static float const zeros[model_length];
  settings->adamw_steps = 1;
  for (int t = 0; t < tensor_count; ++t) tensors[t].first_moment = tensors[t].second_moment = zeros;
}

//! Applies `mistake` to valid settings `s` and tensors `t`, and expects that creation is refused.
#define SCAPE_REFUSED_WITH(mistake, part_of_message)                         \
  do {                                                                       \
    s = (scape_settings)SCAPE_SETTINGS_INITIALIZER;                          \
    list_tensors(self, SCAPE_FLOAT32, t);                                    \
    (void)(mistake);                                                         \
    refused(create(&optimizer, self, t, tensor_count, &s), part_of_message); \
  } while (0)

void test_refused_creation(c_rank const* self) {
  static float const negative[model_length] = {[9] = -1}, infinite[model_length] = {[9] = INFINITY};
  scape_settings s = SCAPE_SETTINGS_INITIALIZER;
  scape_tensor t[tensor_count];
  scape_optimizer* optimizer = self->weights;
  list_tensors(self, SCAPE_FLOAT32, t);
  refused(create(NULL, self, t, tensor_count, &s), "optimizer is NULL");
  refused(create(&optimizer, self, NULL, tensor_count, &s), "tensors is NULL");
  expect_true(optimizer == NULL, "no optimizer after a failure");
  refused(create(&optimizer, self, t, tensor_count, NULL), "settings is NULL");
  refused(create(&optimizer, self, t, 0, &s), "count is 0");
  refused(scape_use_recipe(NULL, SCAPE_RECIPE_RECOMMENDED), "settings is NULL");
  // NOLINTNEXTLINE(*EnumCastOutOfRange)
  refused(scape_use_recipe(&s, 0), "not a scape_recipe");
#ifdef SCAPE_C_NCCL
  refused(scape_create_nccl(&optimizer, NULL, self->stream, t, tensor_count, &s), "comm is NULL");
  SCAPE_REFUSED_WITH(s.threads = 2, "only to MPI");
  SCAPE_REFUSED_WITH(s.startup_timeout_seconds = -1, "startup_timeout_seconds is -1");
#else
  refused(scape_create_mpi(&optimizer, MPI_COMM_NULL, t, tensor_count, &s), "MPI_COMM_NULL");
  SCAPE_REFUSED_WITH(s.threads = 0, "at least one thread");
  SCAPE_REFUSED_WITH(s.startup_timeout_seconds = 1, "only to NCCL");
#endif
  SCAPE_REFUSED_WITH(s.size = 0, "SCAPE_SETTINGS_INITIALIZER");
  SCAPE_REFUSED_WITH(s.size += 8, "`size` of settings");
  SCAPE_REFUSED_WITH(s.dtype = SCAPE_FLOAT4, "dtype is neither");
  SCAPE_REFUSED_WITH(s.format += 2, "format is not a scape_format");
  SCAPE_REFUSED_WITH(s.residual_format = SCAPE_FLOAT8, "residual_format");
  SCAPE_REFUSED_WITH(s.density = 10, "density is 10");
  SCAPE_REFUSED_WITH(s.damping = 0, "ramp_steps is not set");
  SCAPE_REFUSED_WITH(s.damping = -1, "damping is negative");
  SCAPE_REFUSED_WITH(s.buckets = 0, "buckets is 0");
  SCAPE_REFUSED_WITH(s.block_length = 3, "block_length is 3");
  SCAPE_REFUSED_WITH(s.gradient_divisor = 0, "gradient_divisor");
  SCAPE_REFUSED_WITH(s.weight_decay = NAN, "weight_decay");
  SCAPE_REFUSED_WITH(s.timeout_seconds = NAN, "timeout_seconds");
  SCAPE_REFUSED_WITH(s.ranks_per_node = 3, "node");
  SCAPE_REFUSED_WITH(s.ranks_per_node = -1, "node");
  SCAPE_REFUSED_WITH(s.bfloat16_node_sums = true, "needs nodes");
  SCAPE_REFUSED_WITH(s.ranks_per_node = self->rank == 1 ? 2 : 1, "ranks_per_node of rank");
  SCAPE_REFUSED_WITH(t[2].size = 0, "`size` of tensor 2");
  SCAPE_REFUSED_WITH(t[2].weights = NULL, "`weights` of tensor 'up' is NULL");
  SCAPE_REFUSED_WITH(t[1].layers = 0, "tensor '1' has the shape (0, 1, 12)");
  SCAPE_REFUSED_WITH(t[2].rows = SIZE_MAX, "has the shape");
  SCAPE_REFUSED_WITH(t[2].rows += 1, "'up' and 'down' overlap");
  SCAPE_REFUSED_WITH(t[2].first_moment = negative, "adamw_steps is 0");
  SCAPE_REFUSED_WITH(s.adamw_steps = 5, "of tensor 'embedding' is NULL");
  SCAPE_REFUSED_WITH((give_moments(&s, t), t[2].takes_updates = true), "'up' takes updates");
  SCAPE_REFUSED_WITH((give_moments(&s, t), t[2].first_moment = infinite), "an Inf");
  SCAPE_REFUSED_WITH((give_moments(&s, t), t[2].second_moment = negative), "negative");
  SCAPE_REFUSED_WITH((give_moments(&s, t), t[2].master_weights = negative), "SCAPE_BFLOAT16");
}

static void misuse_between_steps(scape_optimizer* optimizer, void const* gradient,
                                 char const* folder) {
  int64_t step = 0;
  scape_report report = {0};
  refused(scape_add_gradient(NULL, 1, 0, gradient, width, true), "optimizer is NULL");
  refused(scape_finish_step(NULL, 1), "optimizer is NULL");
  refused(scape_deliver(NULL), "optimizer is NULL");
  refused(scape_wait(NULL), "optimizer is NULL");
  scape_destroy(NULL);
  refused(scape_get_report(optimizer, NULL), "report is NULL");
  refused(scape_get_report(optimizer, &report), "SCAPE_REPORT_INITIALIZER");
  refused(scape_save(optimizer, NULL), "folder is NULL");
  refused(scape_load(optimizer, NULL, &step), "folder is NULL");
  refused(scape_load(optimizer, folder, NULL), "step is NULL");
  refused(scape_add_gradient(optimizer, 5, 0, gradient, width, true), "expected 0 to 4");
  refused(scape_add_gradient(optimizer, 1, layers, gradient, width, true), "layer of '1' is 2");
  refused(scape_add_gradient(optimizer, 1, 0, NULL, width, true), "gradient is NULL");
  refused(scape_add_gradient(optimizer, 1, SCAPE_ALL_LAYERS, gradient, width, true),
          "length 12, expected 24");
  static double const shares[9] = {1};
  refused(scape_set_shares(optimizer, NULL, 1), "shares is NULL");
  refused(scape_set_shares(optimizer, shares, 9), "number of shares");
  refused(scape_finish_step(optimizer, 1), "layer 0 of tensor 'embedding' has no gradient");
}

//! Layer 1 of tensor 1 has had its last gradient.
static void misuse_within_step(scape_optimizer* optimizer, void const* gradient,
                               char const* folder) {
  int64_t step = 0;
  refused(scape_add_gradient(optimizer, 1, SCAPE_ALL_LAYERS, gradient, up_at - norm_at, true),
          "has had its last gradient");
  refused(scape_finish_step(optimizer, NAN), "learning rate");
  refused(scape_finish_step(optimizer, -1), "learning rate is negative");
  refused(scape_deliver(optimizer), "finish the step first");
  refused(scape_save(optimizer, folder), "finish the step first");
  refused(scape_load(optimizer, folder, &step), "finish the step first");
}

// A run with refused calls has the weights of a run without them.
void test_refused_calls(c_rank const* self, char const* folder) {
  scape_settings const settings = without_warm_up();
  scape_tensor tensors[tensor_count];
  scape_optimizer* optimizer = NULL;
  float weights[2][model_length];
  double const equal_shares[rank_count] = {2, 2, 2, 2};
  list_tensors(self, SCAPE_FLOAT32, tensors);
  for (int misuses = 0; misuses < 2; ++misuses) {
    initialize(self->weights, SCAPE_FLOAT32);
    backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, 0);
    check(create(&optimizer, self, tensors, tensor_count, &settings));
    for (int step = 0; step < 2; ++step) {
      check(scape_set_shares(optimizer, equal_shares, misuses && step ? rank_count : 0));
      if (misuses) misuse_between_steps(optimizer, self->gradient, folder);
      add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/false);
      check(scape_add_gradient(optimizer, 1, 1, NULL, 0, true));
      if (misuses) misuse_within_step(optimizer, self->gradient, folder);
      check(scape_finish_step(optimizer, 0.01F));
    }
    check(scape_deliver(optimizer));
    if (misuses) check(scape_save(optimizer, folder));
    destroy(optimizer);
    for (size_t i = 0; i < model_length; ++i) weights[misuses][i] = ((float*)self->weights)[i];
  }
  for (size_t i = 0; i < model_length; ++i)
    expect_true(weights[0][i] == weights[1][i], "no effect of refused calls");

  int64_t step = 0;
  check(create(&optimizer, self, tensors, tensor_count - 1, &settings));
  expect_status(scape_load(optimizer, folder, &step), SCAPE_BAD_CHECKPOINT, "load");
  destroy(optimizer);
}

scape_optimizer* leave_step_in_flight(c_rank const* self) {
  scape_settings settings = without_warm_up();
  scape_tensor tensors[tensor_count];
  scape_optimizer* optimizer = NULL;
  settings.timeout_seconds = 10;
  initialize(self->weights, SCAPE_FLOAT32);
  backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, 0);
  list_tensors(self, SCAPE_FLOAT32, tensors);
  check(create(&optimizer, self, tensors, tensor_count, &settings));
  add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/true);
  check(scape_finish_step(optimizer, 0.01F));
  return optimizer;
}

// Rank 1 never takes its second step. This test aborts the NCCL communicator.
void test_timeout(c_rank const* self) {
  scape_optimizer* const optimizer = leave_step_in_flight(self);
  check(scape_wait(optimizer));
  if (self->rank != 1) {
    add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/true);
    check(scape_finish_step(optimizer, 0.01F));
    expect_status(scape_wait(optimizer), SCAPE_LOST_PEER, "10000 ms");
  }
  wait_for_all_ranks();
#ifdef SCAPE_C_NCCL
  // An error handler may call exit(), which must not wait for the stuck collective.
  if (getenv("SCAPE_TEST_EXIT") != NULL && self->rank == 0) exit(0);
  wait_for_all_ranks();
  // Only a rank that has seen the failure aborts the communicator before it destroys its optimizer.
  if (self->rank != 1) ncclCommAbort(self->comm);
  scape_destroy(optimizer);
  if (self->rank == 1) ncclCommAbort(self->comm);
#else
  scape_destroy(optimizer);
#endif
}
