// SPDX-License-Identifier: Apache-2.0
//! @file
//! A C trainer over NCCL, with one thread per GPU. It shows how to time a step and log a loss
//! without losing the delay. The model stays on the CPU, so copies stand in for a trainer's
//! kernels.
//!
//!     c_train_nccl [steps [ranks per node]]
//!
//! It exits with 77 if there are too few GPUs, and with 1 if the loss has not fallen.

#include <pthread.h>
#include <scape/scape.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#include "model.h"

enum { most_gpus = 16, log_interval = 10 };
static int steps = 400, ranks_per_node = 1, ranks;
static ncclComm_t comms[most_gpus];
static pthread_barrier_t all_ranks;

typedef struct {
  parameters weights, gradient;
  float loss;
} device_memory;

//! Exits without cleaning up, because cudaFree would wait for a collective that cannot end.
static void fail(char const* message) {
  fprintf(stderr, "%s\n", message);
  _Exit(1);
}
static void check(scape_status status) {
  if (status != SCAPE_OK) fail(scape_last_error());
}
static void check_cuda(cudaError_t status) {
  if (status != cudaSuccess) fail(cudaGetErrorString(status));
}
static void check_nccl(ncclResult_t status) {
  if (status != ncclSuccess) fail(ncclGetErrorString(status));
}

static double milliseconds(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return 1e3 * (double)now.tv_sec + 1e-6 * (double)now.tv_nsec;
}

//! Writes the gradient and the loss to the device, and returns this rank's loss.
static float run_model(device_memory* gpu, cudaStream_t stream, int seed) {
  parameters weights, gradient;
  check_cuda(cudaMemcpyAsync(&weights, &gpu->weights, sizeof weights, cudaMemcpyDefault, stream));
  check_cuda(cudaStreamSynchronize(stream));
  float const loss = forward_and_backward(&weights, &gradient, (unsigned)seed);
  check_cuda(
      cudaMemcpyAsync(&gpu->gradient, &gradient, sizeof gradient, cudaMemcpyDefault, stream));
  check_cuda(cudaMemcpyAsync(&gpu->loss, &loss, sizeof loss, cudaMemcpyDefault, stream));
  return loss;
}

static void train(scape_optimizer* optimizer, device_memory* gpu, cudaStream_t stream, int rank) {
  scape_report report = SCAPE_REPORT_INITIALIZER;
  for (int step = 0; step < steps; ++step) {
    bool const logs = (step + 1) % log_interval == 0;
    float const learning_rate = 0.01F * (float)(steps - step) / (float)steps;
    double const begin = milliseconds();
    double waited = 0;
    run_model(gpu, stream, 1 + step * ranks + rank);
    check(scape_add_gradient(optimizer, 1, SCAPE_ALL_LAYERS, gpu->gradient.b, outputs, true));
    check(scape_add_gradient(optimizer, 0, SCAPE_ALL_LAYERS, gpu->gradient.w, matrix_length, true));
    if (logs) {
      check(scape_get_report(optimizer, &report));  // Waits for the backward pass.
      double const computed = milliseconds();
      check(scape_wait(optimizer));  // Waits for the previous step's communication.
      waited = milliseconds() - computed;
      check_nccl(ncclAllReduce(&gpu->loss, &gpu->loss, 1, ncclFloat, ncclAvg, comms[rank], stream));
    }
    check(scape_finish_step(optimizer, learning_rate));
    check(scape_get_report(optimizer, &report));  // Replaces cudaDeviceSynchronize.
    double const step_time = milliseconds() - begin;
    if (!logs || rank != 0) continue;
    float loss = 0;
    check_cuda(cudaMemcpyAsync(&loss, &gpu->loss, sizeof loss, cudaMemcpyDefault, stream));
    check_cuda(cudaStreamSynchronize(stream));
    printf("step %3d  loss %.2e, %.2f ms, of which it waited %.2f ms for %lld bytes\n", step + 1,
           loss, step_time, waited, (long long)report.bytes_received);
  }
  check(scape_deliver(optimizer));
  check(scape_wait(optimizer));
}

static void* run_rank(void* own_comm) {
  int const rank = (int)((ncclComm_t*)own_comm - comms);
  cudaStream_t stream = NULL;
  device_memory* gpu = NULL;
  check_cuda(cudaSetDevice(rank));
  check_cuda(cudaStreamCreate(&stream));
  check_cuda(cudaMalloc((void**)&gpu, sizeof *gpu));
  check_cuda(cudaMemsetAsync(gpu, 0, sizeof *gpu, stream));

  scape_tensor const tensors[] = {SCAPE_TENSOR("w", gpu->weights.w, 1, outputs, inputs),
                                  SCAPE_TENSOR("b", gpu->weights.b, 1, 1, outputs)};
  scape_settings settings = SCAPE_SETTINGS_INITIALIZER;
  check(scape_use_recipe(&settings, SCAPE_RECIPE_RECOMMENDED));
  settings.ranks_per_node = ranks_per_node;  // On a cluster, take SCAPE_DETECT_NODES.
  scape_optimizer* optimizer = NULL;
  check(scape_create_nccl(&optimizer, comms[rank], stream, tensors, 2, &settings));

  // Allocating and freeing may wait for this process's other GPUs, so no rank trains meanwhile.
  pthread_barrier_wait(&all_ranks);
  float const first_loss = run_model(gpu, stream, 0);
  train(optimizer, gpu, stream, rank);
  if (!(run_model(gpu, stream, 0) < first_loss)) fail("the loss has not fallen");
  pthread_barrier_wait(&all_ranks);

  scape_destroy(optimizer);
  check_cuda(cudaFree(gpu));
  check_cuda(cudaStreamDestroy(stream));
  check_nccl(ncclCommDestroy(comms[rank]));
  return NULL;
}

int main(int argc, char** argv) {
  if (argc > 1) steps = (int)strtol(argv[1], NULL, 10);
  if (argc > 2) ranks_per_node = (int)strtol(argv[2], NULL, 10);
  if (steps < 1 || ranks_per_node < 1) fail("usage: c_train_nccl [steps [ranks per node]]");
  setenv("CUDA_MODULE_LOADING", "EAGER", 0);  // Loading a kernel lazily may wait for a collective.
  if (cudaGetDeviceCount(&ranks) != cudaSuccess) ranks = 0;
  ranks = (ranks < most_gpus ? ranks : most_gpus) / ranks_per_node * ranks_per_node;
  if (ranks / 2 < ranks_per_node) {
    puts("skipped: CUDA devices for two nodes are needed");
    return 77;
  }
  check_nccl(ncclCommInitAll(comms, ranks, NULL));
  pthread_barrier_init(&all_ranks, NULL, (unsigned)ranks);
  pthread_t threads[most_gpus];
  for (int r = 0; r < ranks; ++r) {
    if (pthread_create(&threads[r], NULL, run_rank, (void*)&comms[r]) != 0)
      fail("cannot start a thread");
  }
  for (int r = 0; r < ranks; ++r) pthread_join(threads[r], NULL);
}
