// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! The C interface: a sparse AdamW for trainers in C99, or in any version of C++.
//!
//! Link the CMake target of one backend. Without CMake, compile scape.cpp, which is beside this
//! header, and define the backend's macro for it and for your trainer.
//!
//!     scape::c_staged  SCAPE_C_STAGED  GPUs: NCCL within a node, a scape_transport between nodes
//!     scape::c_nccl    SCAPE_C_NCCL    GPUs, over NCCL
//!     scape::c_host    SCAPE_C_HOST    CPUs, over a scape_transport
//!     scape::c_mpi     SCAPE_C_MPI     CPUs, over MPI
//!
//! SCAPE_C_WITH_GLOO and SCAPE_C_WITH_MPI add the transports over those libraries. CMake defines
//! them if it has the targets scape::gloo and scape::mpi.
//!
//! Every rank has one optimizer, uses it from one thread at a time, and makes the same calls. On
//! GPUs, weights and gradients are in device memory, and the rank's device must be current.
//! No exception leaves these functions. Warnings go to stderr, and change no status.

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#if defined(SCAPE_C_STAGED) + defined(SCAPE_C_NCCL) + defined(SCAPE_C_HOST) + \
        defined(SCAPE_C_MPI) !=                                               \
    1
#error \
    "scape.h needs one backend: link a target scape::c_*, or define SCAPE_C_STAGED, SCAPE_C_NCCL, SCAPE_C_HOST or SCAPE_C_MPI"
#endif
#if defined(SCAPE_C_STAGED) || defined(SCAPE_C_NCCL)
#include <cuda_runtime_api.h>
#endif
#if defined(SCAPE_C_NCCL)
#include <nccl.h>
#endif
#if defined(SCAPE_C_MPI) || defined(SCAPE_C_WITH_MPI)
#include <mpi.h>
#endif

#ifdef __cplusplus
extern "C" {
#endif

//! The result of a call. After any status but SCAPE_OK, scape_last_error() names the cause.
typedef enum {
  SCAPE_OK,
  SCAPE_BAD_ARGUMENT,    //!< An argument or the order of calls is wrong. The call had no effect.
  SCAPE_BAD_CHECKPOINT,  //!< A checkpoint cannot be written or used. The call had no effect.
  SCAPE_LOST_PEER,  //!< Another rank failed or timed out. Regroup, or save and restart the job.
  SCAPE_FAILED      //!< MPI, NCCL or CUDA failed, or memory ran out. Restart the job.
} scape_status;

//! Number formats. The last three are block-scaled, and exist only on the wire.
typedef enum {
  SCAPE_FLOAT32,
  SCAPE_BFLOAT16,
  SCAPE_FLOAT8,
  SCAPE_FLOAT4,
  SCAPE_TERNARY
} scape_format;

//! Names a set of settings for scape_use_recipe(). A later release may recommend other values.
typedef enum {
  SCAPE_RECIPE_RECOMMENDED = 1,  //!< Damping, the delay and a short warm-up, at AdamW's rate.
  SCAPE_RECIPE_SLOW_LINKS,       //!< The same with a fifth of the bytes, at twice AdamW's rate.
  SCAPE_RECIPE_ADAPTIVE          //!< The density follows the link, at AdamW's rate.
} scape_recipe;

//! One rank's optimizer.
typedef struct scape_optimizer scape_optimizer;

//! A row-major tensor of shape (layers, rows, columns). Start from SCAPE_TENSOR().
// NOLINTNEXTLINE(clang-analyzer-optin.performance.Padding): the ABI appends new fields.
typedef struct scape_tensor {  // nvcc 13 cannot compile a vector of a struct without a tag.
  size_t size;                 //!< sizeof(scape_tensor), which lets later releases append fields.
  char const* name;  //!< Identifies the tensor in errors and checkpoints. NULL uses its index.
  void* weights;     //!< Keep them equal on all ranks. They must outlive the optimizer.
  size_t layers;     //!< The number of stacked layers. Each layer is damped on its own.
  size_t rows;       //!< The layer's outputs. 1 marks a bias or norm, which is sent in every step.
  size_t columns;    //!< The layer's inputs, or the length of a bias or norm.
  float lr_scale;    //!< Multiplies the learning rate. The default is 1.
  //! Multiplies the weight decay. The default is 1 for a matrix, and 0 for a bias or norm.
  float decay_scale;
  bool transposed;  //!< The layer computes x W, so its rows are inputs and its columns outputs.
  bool undamped;    //!< Switches damping off, as for a matrix that you prune or clamp.

  //! To continue an AdamW run, with scape_settings::adamw_steps: the whole tensor's first moment,
  //! without bias correction, in host or device memory. It is copied when the optimizer is created.
  float const* first_moment;
  float const* second_moment;  //!< That run's second moment, in the same form.
  //! That run's FP32 copy of bfloat16 weights, or NULL. `weights` must already be loaded.
  float const* master_weights;

  //! In the place of a gradient, you pass the step of this rank's own optimizer, such as Muon, at a
  //! learning rate of 1 and without weight decay. scape subtracts the rate times the ranks' mean,
  //! and applies the decay. It does not damp, clip or divide an update, or count it in the norm.
  bool takes_updates;
} scape_tensor;

// clang-format off
//! Initializes a scape_tensor.
#define SCAPE_TENSOR(name, weights, layers, rows, columns)                                       \
  {sizeof(scape_tensor), (name), (weights), (size_t)(layers), (size_t)(rows), (size_t)(columns), \
   1.0F, (rows) > 1 && (columns) > 1 ? 1.0F : 0.0F, false, false, NULL, NULL, NULL, false}
// clang-format on

//! The settings, which are equal on all ranks. Start from SCAPE_SETTINGS_INITIALIZER.
//! scape::sparse_optimizer_options has more on the fields that it shares.
typedef struct {
  size_t size;  //!< sizeof(scape_settings), which lets later releases append fields.

  float beta1;         //!< The decay of AdamW's first moment.
  float beta2;         //!< The decay of AdamW's second moment.
  float epsilon;       //!< Added to the root of the second moment.
  float weight_decay;  //!< Decoupled, as in AdamW.
  float max_norm;      //!< Clips the norm of the ranks' mean gradient. 0 switches clipping off.
  //! Divides the gradients: the number of summed micro-batches, unless your loss divides by it.
  float gradient_divisor;
  //! The type of weights and gradients: SCAPE_FLOAT32, or SCAPE_BFLOAT16 with FP32 master weights.
  scape_format dtype;
  //! The number of steps behind the tensors' moments, from which counting continues. 0 starts anew.
  int64_t adamw_steps;

  double density;       //!< The fraction of the matrices' elements that a step sends.
  scape_format format;  //!< The wire format of gradients and weight updates.
  int block_length;     //!< 1, or 8 or 16 to select blocks of consecutive elements.
  int damping;          //!< The number of damped directions per matrix.
  int delay;            //!< 1 overlaps a step's communication with the next step; 0 waits for it.
  //! The step at which the sparsity warm-up ends; -1 for none. Damping fades in with it. The
  //! default is SCAPE_DEFAULT_RAMP. Sparse runs without damping must set it.
  int64_t ramp_steps;
  double ramp_power;  //!< The shape of the warm-up. 1 is geometric.

  int buckets;  //!< The largest number of parts in which a gradient is sent; at least 1.
  //! The type of the error-feedback residual: SCAPE_FLOAT32, or SCAPE_BFLOAT16 for half the memory.
  scape_format residual_format;
  bool offload_residual;  //!< Keeps that residual in pinned host memory instead of on the GPU.
  //! Above 1, so many consecutive ranks form a node, which syncs densely. Only the sync between
  //! nodes is then sparse. With SCAPE_DETECT_NODES, the ranks of each machine form a node.
  int ranks_per_node;
  int threads;  //!< CPUs only: the number of threads that add gradients and update the weights.

  //! How long a rank waits for its peers. It must exceed one forward and backward pass.
  double timeout_seconds;
  //! The timeout for connecting over Gloo or NCCL, and for NCCL's first step. 0 takes the default
  //! of scape::gloo_options or scape::nccl_options.
  double startup_timeout_seconds;

  //! Lets scape_load() continue, with a warning, if a matrix's rows and columns are swapped.
  bool allow_reshape;
  //! With nodes: a rank adds up its gradients in bfloat16, and sends them to its node in 2 bytes
  //! each. One bfloat16 gradient per step is exact; other sums are rounded stochastically.
  bool bfloat16_node_sums;
  char unused[6];  //!< Padding, which keeps the later fields' offsets.

  //! With nodes and the delay: a node averages its gradients during the backward pass. If you run a
  //! collective of your own before scape_finish_step(), pass `last` alike on a node's ranks.
  bool overlap_node_sums;
  //! With nodes on GPUs: saves two copies of the weights per step, but a failure may then leave
  //! them corrupt. scape_save() still writes only sound ones.
  bool restarts_after_failure;
  //! Lets ranks give scape_save() and scape_load() folders on different disks. Each of those gets a
  //! complete checkpoint, from which its ranks can restart alone.
  bool checkpoint_per_site;

  //! Above 0, each step sends as much as the compute can hide: at least this, and at most
  //! `density`. Results then depend on timing.
  double least_density;
  //! With least_density, or NULL: step t takes entry t in place of a measured density. The entries
  //! that scape_report::next_density has given repeat a run bitwise. They are copied.
  double const* densities;
  int64_t density_count;  //!< The number of those entries.
} scape_settings;

//! A value of scape_settings::ramp_steps: with damping, the recipe's warm-up. A run that is loaded
//! or regrouped has that warm-up only if it had one before.
#define SCAPE_DEFAULT_RAMP (-2)

// clang-format off
//! Initializes scape_settings with the recommended recipe.
#define SCAPE_SETTINGS_INITIALIZER                                                               \
  {sizeof(scape_settings),                                                                       \
   /*beta1=*/0.9F, /*beta2=*/0.95F, /*epsilon=*/1e-8F, /*weight_decay=*/0.1F, /*max_norm=*/1.0F, \
   /*gradient_divisor=*/1.0F, /*dtype=*/SCAPE_FLOAT32, /*adamw_steps=*/0,                        \
   /*density=*/0.1, /*format=*/SCAPE_FLOAT4, /*block_length=*/1, /*damping=*/8, /*delay=*/1,     \
   /*ramp_steps=*/SCAPE_DEFAULT_RAMP, /*ramp_power=*/1.0,                                        \
   /*buckets=*/8, /*residual_format=*/SCAPE_FLOAT32, /*offload_residual=*/false,                 \
   /*ranks_per_node=*/1, /*threads=*/1,                                                          \
   /*timeout_seconds=*/60.0, /*startup_timeout_seconds=*/0.0, /*allow_reshape=*/false,           \
   /*bfloat16_node_sums=*/false, {0}, /*overlap_node_sums=*/false,                              \
   /*restarts_after_failure=*/false, /*checkpoint_per_site=*/false,                              \
   /*least_density=*/0.0, /*densities=*/NULL, /*density_count=*/0}
// clang-format on

//! A value of scape_settings::ranks_per_node.
#define SCAPE_DETECT_NODES 0
//! A value of scape_add_gradient()'s `layer`.
#define SCAPE_ALL_LAYERS (-1)

//! Describes the last step that has reached the weights. Start from SCAPE_REPORT_INITIALIZER.
typedef struct {
  size_t size;             //!< sizeof(scape_report), which lets later releases append fields.
  int64_t step;            //!< The step's number. With the delay, it is -1 until there is one.
  int64_t skipped_steps;   //!< How many steps of the run were skipped for an Inf or a NaN.
  int64_t bytes_received;  //!< By this rank; with nodes, from other nodes.
  double gradient_norm;    //!< With max_norm: the norm of the damped values sent, unclipped.

  double wait_ms;      //!< How long training stood still for the step's communication.
  double transfer_ms;  //!< How long that communication took, once the last rank had its gradient.
  //! What this rank received during the transfer, over that time. The link is no slower.
  double link_mbit_per_s;
  double late_ms;        //!< How long after the first rank `late_rank` had its gradient.
  int64_t late_rank;     //!< The rank or node that had its gradient last; -1 if none was later.
  double total_wait_ms;  //!< The sum of `wait_ms` since the start, the last load or regroup.
  double density;        //!< The fraction of all parameters that the step sent.
  double next_density;   //!< With least_density: the density of the step that you take next.
} scape_report;

// clang-format off
//! Initializes a scape_report.
#define SCAPE_REPORT_INITIALIZER {sizeof(scape_report), 0, 0, 0, 0.0, 0.0, 0.0, 0.0, 0.0, -1, 0.0, 0.0, 0.0}
// clang-format on

//! Moves host memory between ranks, for SCAPE_C_STAGED and SCAPE_C_HOST. Get one from
//! scape_connect_gloo() or scape_connect_mpi(), or fill in callbacks of your own.
//!
//! A callback returns NULL, or after a failure a message that lasts until its thread's next call.
//! Once a rank is lost or late, the callbacks must fail on all others in bounded time. Any thread
//! may call them, but on one transport only `abort` runs concurrently with another.
//!
//! Counts are bytes, one per rank, and last only for the call. Blocks lie in rank order without
//! gaps. All ranks start the same operations in the same order, and wait once for each, in any
//! order. The two that start one may also complete it, which costs overlap.
typedef struct scape_transport {
  size_t size;    //!< sizeof(scape_transport), which lets later releases append fields.
  void* context;  //!< The first argument of every callback.
  int rank;       //!< This rank's number.
  int ranks;      //!< The number of ranks.

  //! Starts an all-gather-v. `send` has counts[rank] bytes, and may be this rank's block of `recv`.
  char const* (*all_gather)(void* context, void const* send, void* recv, int64_t const* counts,
                            void** request);
  //! Starts an all-to-all-v.
  char const* (*exchange)(void* context, void const* send, int64_t const* send_counts, void* recv,
                          int64_t const* recv_counts, void** request);
  //! Completes the operation that has written *request. Its buffers are then free.
  char const* (*wait)(void* context, void* request);
  //! Makes the waits of all ranks fail, now and later. It may be NULL, which leaves them to time
  //! out.
  void (*abort)(void* context, char const* why);
  //! Collective, like MPI_Comm_split: fills in a transport of the ranks with this `color`, ordered
  //! by `key`. It may be NULL if ranks_per_node is 1.
  char const* (*split)(void* context, int color, int key, struct scape_transport* part);
  //! Frees the context. It may be NULL.
  void (*destroy)(void* context);
} scape_transport;

//! Returns the message of the calling thread's last failed call, which lasts until the next one.
char const* scape_last_error(void);

//! Does what SCAPE_SETTINGS_INITIALIZER does, for a caller without macros, such as Fortran. `size`
//! is that of the caller's struct, which may be an earlier release's. No more bytes are written.
scape_status scape_init_settings(scape_settings* settings, size_t size);
//! Does what SCAPE_TENSOR() does, in the same way.
scape_status scape_init_tensor(scape_tensor* tensor, size_t size, char const* name, void* weights,
                               size_t layers, size_t rows, size_t columns);

//! Writes a recipe's values into initialized settings: the fields from `density` to `ramp_power`.
//! Change any of them afterwards.
scape_status scape_use_recipe(scape_settings* settings, scape_recipe recipe);

#if defined(SCAPE_C_WITH_GLOO) || defined(SCAPE_DOXYGEN)
//! Collective. Connects the ranks over Gloo, with the timeouts of `settings`. `address` is
//! "host:port", where rank 0 listens until all have come. Off loopback, all ranks need the
//! same secret in the environment variable SCAPE_SECRET. SCAPE_JOB and SCAPE_TRUSTED_NETWORK apply
//! too; see scape::gloo_communicator and scape::gloo_options.
scape_status scape_connect_gloo(scape_transport* transport, char const* address, int rank,
                                int ranks, scape_settings const* settings);
#endif
#if defined(SCAPE_C_WITH_MPI) || defined(SCAPE_DOXYGEN)
//! Collective. Makes a transport on a duplicate of `comm`, with the timeout of `settings`. It needs
//! MPI_THREAD_MULTIPLE.
scape_status scape_connect_mpi(scape_transport* transport, MPI_Comm comm,
                               scape_settings const* settings);
#endif

#if defined(SCAPE_C_MPI) || defined(SCAPE_DOXYGEN)
//! Creates an optimizer on a duplicate of `comm`. The call is collective, and sets *optimizer to
//! NULL if it fails. If it is refused on only some ranks, the others time out, and the job must
//! end. The delay needs MPI_THREAD_MULTIPLE.
//!
//! List the `count` tensors in the order of the forward pass, wherever they are in memory.
//! Consecutive tensors with equal `layers` are taken to run layer by layer. The list, the names and
//! `settings` are copied.
scape_status scape_create_mpi(scape_optimizer** optimizer, MPI_Comm comm,
                              scape_tensor const* tensors, size_t count,
                              scape_settings const* settings);
#endif
#if defined(SCAPE_C_NCCL) || defined(SCAPE_DOXYGEN)
//! Like scape_create_mpi(), but the optimizer borrows `comm` and enqueues its work on `stream`.
//! Both must outlive it. Every rank calls it from its own thread, while `comm` is idle. It blocks.
scape_status scape_create_nccl(scape_optimizer** optimizer, ncclComm_t comm, cudaStream_t stream,
                               scape_tensor const* tensors, size_t count,
                               scape_settings const* settings);
#endif
#if defined(SCAPE_C_HOST) || defined(SCAPE_DOXYGEN)
//! Like scape_create_mpi(), over a transport, whose timeouts apply. The optimizer copies the struct
//! and destroys the transport, also if this call fails.
scape_status scape_create_host(scape_optimizer** optimizer, scape_transport const* transport,
                               scape_tensor const* tensors, size_t count,
                               scape_settings const* settings);
#endif
#if defined(SCAPE_C_STAGED) || defined(SCAPE_DOXYGEN)
//! Like scape_create_host(), on the current device and `stream`, which must outlive the optimizer.
//! Messages between nodes pass through pinned memory, so no kernel waits for them. With nodes, the
//! optimizer creates an NCCL communicator for each, which needs NCCL 2.27. What the functions below
//! say of NCCL holds here too, except that scape_finish_step() waits for the messages that it
//! needs.
scape_status scape_create_staged(scape_optimizer** optimizer, scape_transport const* transport,
                                 cudaStream_t stream, scape_tensor const* tensors, size_t count,
                                 scape_settings const* settings);
#endif

//! Continues from memory on other ranks, as scape::regroup does. `next` is a new optimizer of the
//! same tensors on the new ranks, or NULL on a rank that leaves. `last` is the old one, failed or
//! not, or NULL on a newcomer. Sets *step to the next step's number. Destroy `last` afterwards.
//!
//! The call is collective over the ranks of `members`, and blocks. Pass `next` after a loss or for
//! newcomers, and `last` if ranks leave as planned. With nodes, the MPI_Comm that created it must
//! still exist. After SCAPE_LOST_PEER, try again with the same `last` and another `next`.
scape_status scape_regroup(scape_optimizer* next, scape_optimizer* last, scape_optimizer* members,
                           int64_t* step);

//! Waits for the optimizer's work and frees it. Does nothing for NULL. Call it on all ranks, before
//! MPI_Finalize or ncclCommDestroy. After SCAPE_LOST_PEER or SCAPE_FAILED with SCAPE_C_NCCL, call
//! ncclCommAbort first, because freeing device memory waits for unfinished collectives.
void scape_destroy(scape_optimizer* optimizer);

//! Divides a step's `total` micro-batches among the ranks by their measured speeds. Sets *index to
//! this rank's next one, or to -1 once it has had all, which may be at once. *last tells whether it
//! is this rank's last, for scape_add_gradient(). Every rank loops until -1 once per step, with
//! the same `total`.
//!
//! The step uses the mean over all micro-batches, so leave their number out of gradient_divisor.
//! The loop's work is timed, so keep evaluations and collectives outside it. Shares that you have
//! set replace the speeds. With nodes, `total` must be a multiple of ranks_per_node.
scape_status scape_next_micro_batch(scape_optimizer* optimizer, int64_t total, int64_t* index,
                                    bool* last);

//! For unequal batches: sets each rank's share of the batch, in any unit, from the next step on.
//! Call it between steps, with the same list on all ranks. With nodes, the list has one entry per
//! node. A `count` of 0 returns to equal shares. The list is copied, and the call sends nothing.
//! The first list with a share below half of the mean allocates memory for damping, which may
//! synchronize the device. Other calls do not block.
//!
//! Shares do not scale the gradient: gradient_divisor is the mean number of micro-batches per rank.
//! They raise the bound at which a large share is clipped, and let other ranks estimate the damping
//! bases of a rank with a small one. A rank without a batch adds every tensor with a length of 0.
scape_status scape_set_shares(scape_optimizer* optimizer, double const* shares, size_t count);

//! Adds this rank's gradient of tensor number `tensor`, for one `layer` or for SCAPE_ALL_LAYERS.
//! `length` is the number of elements at `gradient`; a length of 0 stands for zeros.
//!
//! Micro-batches are summed: pass `last = false` for all but a layer's last gradient of the step.
//! `last` lets the step begin to send before scape_finish_step(), unless it is delayed. If you run
//! a collective of your own before that call, such a step needs `last` alike on all ranks. The
//! gradient's memory may be reused at once; with NCCL, by later work on the stream. A gradient
//! cannot be taken back: if you omit scape_finish_step(), it joins the next step.
scape_status scape_add_gradient(scape_optimizer* optimizer, size_t tensor, int layer,
                                void const* gradient, size_t length, bool last);

//! Averages the gradients over the ranks, clips them and updates the weights. Every layer of every
//! tensor needs a gradient first, unless the rank got no micro-batch. With the delay, it applies
//! the previous step's update and starts this one in the background. With NCCL, only the first step
//! waits for the stream.
//!
//! The learning rate and the weights must be equal on all ranks. If they differ in the first step,
//! it returns SCAPE_BAD_ARGUMENT, and the ranks must create new optimizers. If they come to differ
//! later, the ranks warn within 32 steps. With other rates, all go on with rank 0's. With other
//! weights, the next step's first call returns SCAPE_BAD_ARGUMENT, until scape_load().
scape_status scape_finish_step(scape_optimizer* optimizer, float learning_rate);

//! Applies the delayed update, if there is one. Call it after the last step.
scape_status scape_deliver(scape_optimizer* optimizer);

//! Blocks until the optimizer's collectives and the stream's work are done, within the timeout. It
//! changes no result. With NCCL, call it before a collective of your own.
//!
//! Call it between a step's last gradient and scape_finish_step(), which would wait for the same
//! collectives. Right after scape_finish_step() it is valid too, but then the delay hides nothing.
scape_status scape_wait(scape_optimizer* optimizer);

//! Fills *report. With NCCL it blocks until the stream's work is done, within the timeout. It does
//! not wait for the delayed step, so use it in place of cudaDeviceSynchronize, which does.
scape_status scape_get_report(scape_optimizer* optimizer, scape_report* report);

//! Writes weights and optimizer state to a folder that all ranks share, unless checkpoint_per_site
//! is set, and deletes all but one older checkpoint there. Call it between steps. It is collective,
//! and blocks. Each rank writes its shard of the weights, so it returns SCAPE_BAD_CHECKPOINT
//! on all ranks, and changes nothing, if their weights differ or one is NaN or infinite. It
//! does the same if another job saves to the folder.
scape_status scape_save(scape_optimizer* optimizer, char const* folder);

//! Restores weights and optimizer state if the folder has a checkpoint, and sets *step to the next
//! step's number. A missing folder is no error, so that one command both starts and resumes a run.
//! Call it between steps. It is collective, and blocks.
//!
//! It warns if it passes over a newer checkpoint that is incomplete, or one that is corrupt, which
//! the next save moves to "superseded". It also warns if a damped matrix was saved in another
//! shape. If that matrix's rows and columns are swapped, it returns SCAPE_BAD_CHECKPOINT instead,
//! unless allow_reshape is set or the files store no boost.
scape_status scape_load(scape_optimizer* optimizer, char const* folder, int64_t* step);

#ifdef __cplusplus
}
#endif
