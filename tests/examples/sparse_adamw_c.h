// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Between the trainer in sparse_adamw_c.c and the program that compares it with the C++ optimizer.

#include "cpp17_trainer/sparse_adamw.h"

#ifdef __cplusplus
extern "C" {
#endif

//! The layout has the matrix first; in memory, the bias is.
enum { bias_length = 31, matrix_columns = 37, matrix_length = 19 * matrix_columns };
enum { model_length = bias_length + matrix_length };
enum { c_steps = 6, saved_steps = 3, nan_step = 4, step_without_bias = 1 };

typedef struct {
#ifdef TRAINER_NCCL
  ncclComm_t comm;
  cudaStream_t stream;
#endif
  int rank;
  void *weights, *gradients;  //!< of one and of two models; host and optimizer can reach them
} c_rank;

//! Writes the gradients of a step's two micro-batches. The program defines it.
void c_backward(c_rank const* self, bool bfloat16, int64_t step);

//! Trains from the folder's checkpoint, if any, up to c_steps. Returns the first step's number.
int64_t c_train(c_rank const* self, sparse_adamw_settings settings, char const* folder,
                sparse_adamw_report* last);
//! `folder` holds a checkpoint of c_train. Like c_train, it ends the process if a check fails.
void c_check_errors(c_rank const* self, char const* folder);

#ifdef __cplusplus
}
#endif
