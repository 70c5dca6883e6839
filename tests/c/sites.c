// SPDX-License-Identifier: Apache-2.0
//! @file
//! Two sites of two ranks that differ in speed, come and go, and share no disk.

#include <stdio.h>
#include <string.h>

#include "trainer.h"

enum { weight_bytes = sizeof(float) * model_length };

static scape_settings with_nodes(int ranks_per_node) {
  scape_settings settings = without_warm_up();
  settings.ranks_per_node = ranks_per_node;
  return settings;
}

//! Leaves the last of these steps in flight.
static scape_status take_steps(scape_optimizer* optimizer, c_rank const* self, int from, int to) {
  for (int step = from; step < to; ++step) {
    backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, nan_step + 1 + step);
    add_stacks(optimizer, self, SCAPE_FLOAT32, /*last=*/true);
    scape_report report = SCAPE_REPORT_INITIALIZER;
    scape_status status = scape_finish_step(optimizer, 0.01F);
    if (status == SCAPE_OK) status = scape_get_report(optimizer, &report);
    if (status != SCAPE_OK) return status;
  }
  return SCAPE_OK;
}

static void train_and_deliver(scape_optimizer* optimizer, c_rank const* self, int from, int to) {
  check(take_steps(optimizer, self, from, to));
  check(scape_deliver(optimizer));
  report_of(optimizer);
}

//! Like start(), but it keeps the weights.
static scape_optimizer* start_next(c_rank const* self, scape_settings const* settings) {
  scape_tensor tensors[tensor_count];
  scape_optimizer* optimizer = NULL;
  list_tensors(self, SCAPE_FLOAT32, tensors);
  check(create(&optimizer, self, tensors, tensor_count, settings));
  return optimizer;
}

static void expect_weights(c_rank const* self, void const* want, char const* what) {
  expect_true(memcmp(self->weights, want, weight_bytes) == 0, what);
}

void test_regroup(c_rank const* self, int ranks_per_node) {
  scape_settings const settings = with_nodes(ranks_per_node);
  unsigned char want[weight_bytes];
  int64_t step = -1;
  scape_optimizer* last = start(self, &settings);
  train_and_deliver(last, self, 0, 2);
  train_and_deliver(last, self, 2, 4);
  memcpy(want, self->weights, weight_bytes);
  destroy(last);

  last = start(self, &settings);
  check(take_steps(last, self, 0, 2));
  check(scape_wait(last));
  scape_optimizer* next = start_next(self, &settings);
  expect_status(scape_regroup(next, last, NULL, &step), SCAPE_BAD_ARGUMENT, "members");
  check(scape_regroup(next, last, next, &step));
  expect_true(step == 2, "the step in flight to count");
  destroy(last);
  train_and_deliver(next, self, 2, 4);
  expect_weights(self, want, "a regroup on the same ranks to change nothing");

  // The second site leaves as planned, and comes back without its weights.
  bool const stays = self->rank < 2;
  c_rank half = split_in_halves(self);
  last = next;
  next = start_next(&half, &settings);
  check(scape_regroup(stays ? next : NULL, last, last, &step));
  destroy(last);
  last = next;
  if (!stays) memset(self->weights, 0, weight_bytes);
  next = start_next(self, &settings);
  check(scape_regroup(next, stays ? last : NULL, next, &step));
  expect_true(step == 4, "the step of the site that stayed");
  expect_weights(self, want, "the weights of the site that stayed");
  destroy(last);
  train_and_deliver(next, self, 4, 6);
  destroy(next);
  free_half(&half);
}

void test_lost_site(c_rank const* self, int ranks_per_node) {
  scape_settings const settings = with_nodes(ranks_per_node);
  unsigned char want[weight_bytes];
  scape_optimizer* const last = start(self, &settings);
  train_and_deliver(last, self, 0, 2);
  memcpy(want, self->weights, weight_bytes);
  wait_for_all_ranks();
  if (self->rank < 2) {
    expect_status(take_steps(last, self, 2, 4), SCAPE_LOST_PEER, "");
    c_rank const half = split_in_halves(self);
    scape_optimizer* const next = start_next(&half, &settings);
    int64_t step = -1;
    check(scape_regroup(next, last, next, &step));
    expect_true(step == 2, "the failed step to be dropped");
    expect_weights(self, want, "the weights of the last whole step");
    train_and_deliver(next, &half, 2, 4);
    scape_destroy(next);
  }
  scape_destroy(last);
  wait_for_all_ranks();
}

void test_micro_batches(c_rank const* self) {
  static double const shares[rank_count] = {1, 0.01, 1, 2};
  static int64_t const firsts[rank_count + 1] = {0, 2, 2, 4, 8};
  scape_settings const settings = with_nodes(1);
  scape_optimizer* const optimizer = start(self, &settings);
  int64_t index = -1;
  bool last = false;
  expect_status(scape_next_micro_batch(optimizer, 0, &index, &last), SCAPE_BAD_ARGUMENT, "is 0");
  check(scape_set_shares(optimizer, shares, rank_count));
  for (int step = 0; step < 3; ++step) {
    int64_t want = firsts[self->rank];
    backward(self->weights, self->gradient, SCAPE_FLOAT32, self->rank, step);
    for (;; ++want) {
      check(scape_next_micro_batch(optimizer, 8, &index, &last));
      if (index < 0) break;
      expect_true(index == want && last == (want + 1 == firsts[self->rank + 1]), "the next one");
      add_stacks(optimizer, self, SCAPE_FLOAT32, last);
    }
    expect_true(want == firsts[self->rank + 1], "as many micro-batches as the share");
    check(scape_finish_step(optimizer, 0.01F));
    expect_true(report_of(optimizer).skipped_steps == 0, "a finite gradient");
  }
  destroy(optimizer);
}

void test_site_restarts_alone(c_rank const* self, char const* folder) {
  scape_settings settings = with_nodes(2);
  unsigned char want[weight_bytes];
  char disk[256];
  settings.checkpoint_per_site = true;
  snprintf(disk, sizeof(disk), "%s/site%d", folder, self->rank / 2);
  scape_optimizer* optimizer = start(self, &settings);
  train_and_deliver(optimizer, self, 0, 3);
  check(scape_save(optimizer, disk));
  memcpy(want, self->weights, weight_bytes);
  destroy(optimizer);

  c_rank half = split_in_halves(self);
  int64_t step = -1;
  optimizer = start(&half, &settings);
  check(scape_load(optimizer, disk, &step));
  report_of(optimizer);
  expect_true(step == 3, "the checkpoint's step");
  expect_weights(self, want, "the whole model from one site's disk");

  scape_optimizer* const rival = start(&half, &settings);
  check(scape_load(rival, disk, &step));
  check(scape_save(optimizer, disk));
  expect_status(scape_save(rival, disk), SCAPE_BAD_CHECKPOINT, "another training saves");
  check(scape_save(optimizer, disk));
  destroy(rival);
  destroy(optimizer);
  free_half(&half);
}
