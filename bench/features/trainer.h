// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! One rank's trainer, which trainer.cpp and trainer.c implement with scape's two interfaces. Each
//! function is collective, and returns NULL or an error's message.

#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif
#pragma GCC visibility push(default)

//! The model has `layers` times a square matrix and its bias, one after another in `weights`.
struct trainer_job {
  int rank, ranks;
  int64_t layers, width, ramp_steps;
  float* weights;
  float const* gradient;
};

//! Connects at `address`, and makes the optimizer.
char const* trainer_start(struct trainer_job const* given, char const* address);
char const* trainer_step(void);
char const* trainer_deliver(void);
char const* trainer_save(char const* folder);
char const* trainer_load(char const* folder);
//! The last rank leaves, and the others connect anew at `address`.
char const* trainer_regroup(char const* address);
char const* trainer_close(void);

#pragma GCC visibility pop
#ifdef __cplusplus
}
#endif
