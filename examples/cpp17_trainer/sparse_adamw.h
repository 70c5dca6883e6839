// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Deprecated: new trainers use <scape/scape.h>.
//!
//! The C interface of 0.4b and 0.5.0. sparse_adamw.cpp defines it when it is compiled
//! with TRAINER_MPI or TRAINER_NCCL. Every rank has one optimizer and makes the same calls. With
//! NCCL, weights and gradients are in device memory, and the work is enqueued on the stream.

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifdef TRAINER_NCCL
#include <cuda_runtime_api.h>
#include <nccl.h>
#else
#include <mpi.h>
#endif

#ifdef __cplusplus
extern "C" {
#endif

//! No exception leaves these functions. After any status but 0, sparse_adamw_error() has the cause.
typedef enum {
  SPARSE_ADAMW_OK,
  SPARSE_ADAMW_BAD_ARGUMENT,    //!< nothing has changed
  SPARSE_ADAMW_BAD_CHECKPOINT,  //!< nothing has changed
  SPARSE_ADAMW_LOST_PEER,       //!< end the job, as with MPI_Abort, and restart from a checkpoint
  SPARSE_ADAMW_FAILED           //!< likewise: MPI, NCCL or CUDA has failed, or memory has run out
} sparse_adamw_status;

typedef struct sparse_adamw_t sparse_adamw_t;

typedef struct {
  void* weights;     //!< equal on all ranks at the start; they must outlive the optimizer
  size_t length;     //!< in elements
  bool matrix;       //!< the others are always sent, and have no weight decay
  char const* name;  //!< for errors and checkpoints; NULL stands for the tensor's number
  size_t columns;    //!< for damping: the length of a row, which spans a layer's inputs
} sparse_adamw_tensor;

typedef struct {
  double density;      //!< 1 also turns quantization off
  int64_t ramp_steps;  //!< of the sparsity warm-up; must be set below density 1, unless damped
  float beta1, beta2, epsilon, weight_decay, max_norm;
  bool bfloat16;      //!< weights and gradients are bfloat16, with FP32 master weights; else float
  double ramp_power;  //!< the warm-up's shape; by default 1, which is geometric
  int damping;        //!< directions per matrix; by default none, and 8 is recommended
  int delay;          //!< 1 overlaps a step's communication with the next step; by default 0
} sparse_adamw_settings;

typedef struct {
  int64_t skipped_steps;   //!< so far, for an Inf or a NaN
  int64_t bytes_received;  //!< in the last step
  double gradient_norm;    //!< of what the last step sent; needs max_norm
} sparse_adamw_report;

//! Density 0.1, betas 0.9 and 0.95, epsilon 1e-8, weight decay 0.1, max_norm 1, float weights.
sparse_adamw_settings sparse_adamw_defaults(void);

//! The message of this thread's last failure.
char const* sparse_adamw_error(void);

//! `tensors` are in the order of the forward pass, wherever they are in memory; the array is
//! copied. On failure, *optimizer is NULL.
#ifdef TRAINER_NCCL
//! The communicator's device must be current. It and the stream must outlive the optimizer.
sparse_adamw_status sparse_adamw_create_nccl(sparse_adamw_t** optimizer, ncclComm_t comm,
                                             cudaStream_t stream,
                                             sparse_adamw_tensor const* tensors, size_t count,
                                             sparse_adamw_settings settings);
#else
//! It duplicates `comm`.
sparse_adamw_status sparse_adamw_create_mpi(sparse_adamw_t** optimizer, MPI_Comm comm,
                                            sparse_adamw_tensor const* tensors, size_t count,
                                            sparse_adamw_settings settings);
#endif

//! Call it before MPI_Finalize or ncclCommDestroy. Does nothing for NULL.
void sparse_adamw_destroy(sparse_adamw_t* optimizer);

//! Hands over this rank's gradient of a tensor; NULL stands for zeros. Its memory may be reused at
//! once; with NCCL, in the order of the stream. Micro-batches are summed, and all but a tensor's
//! last pass `last = false`. With NCCL, leave the communicator alone until the step is finished.
sparse_adamw_status sparse_adamw_add_gradient(sparse_adamw_t* optimizer, size_t tensor,
                                              void const* gradient, bool last);
//! Averages over the ranks, clips, and updates the weights.
sparse_adamw_status sparse_adamw_finish_step(sparse_adamw_t* optimizer, float learning_rate);
//! With a delay, applies the last step's changes. Call it after the last step.
sparse_adamw_status sparse_adamw_deliver(sparse_adamw_t* optimizer);
//! With NCCL, waits for the device.
sparse_adamw_status sparse_adamw_get_report(sparse_adamw_t* optimizer, sparse_adamw_report* report);

//! Writes weights and state to a folder that all ranks see.
sparse_adamw_status sparse_adamw_save(sparse_adamw_t* optimizer, char const* folder);
//! Restores them if the folder has a checkpoint. *step becomes the next step's number.
sparse_adamw_status sparse_adamw_load(sparse_adamw_t* optimizer, char const* folder, int64_t* step);

#ifdef __cplusplus
}
#endif
