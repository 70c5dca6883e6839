// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What the tests of the C interface share. A failed check ends the process.

#include <scape/scape.h>

#ifdef __cplusplus
extern "C" {
#endif

enum { rank_count = 4, step_count = 5, saved_steps = 2, nan_step = 3, step_without_head = 1 };

//! The model has five tensors, of which the middle three are stacks. These are their offsets.
enum { tensor_count = 5, layers = 2, width = 12, tokens = 21, hidden = 17, classes = 7 };
enum {
  embedding_at = 0,
  norm_at = embedding_at + tokens * width,
  up_at = norm_at + layers * width,
  down_at = up_at + layers * hidden * width,
  head_at = down_at + layers * hidden * width,
  model_length = head_at + classes * width
};

typedef struct {
#if defined(SCAPE_C_NCCL)
  ncclComm_t comm;
#elif defined(SCAPE_C_MPI)
  MPI_Comm comm;
#else
  int first, ranks;  //!< The job is made of these consecutive processes.
#endif
#if defined(SCAPE_C_NCCL) || defined(SCAPE_C_STAGED)
  cudaStream_t stream;
#endif
  int rank;
  void *weights, *gradient;  //!< Each has room for a model of floats, which the host can access.
  bool up_takes_updates;     //!< What the trainer passes for the stack `up` is an update.
} c_rank;

// Defined in main.cpp, and for the backends with a transport in transports.cpp.
void wait_for_all_ranks(void);
//! Collective. Returns this rank in a job of two, which are ranks 0 and 1, or 2 and 3.
c_rank split_in_halves(c_rank const* self);
void free_half(c_rank* part);

// Defined in transports.cpp.
scape_transport connect_ranks(c_rank const* self, scape_settings const* settings);

// Defined in main.cpp.
//! Collective. Expects `count` warnings in the whole job since the last call, each with this part.
void expect_warnings(c_rank const* self, int count, char const* part_of_message);
//! Truncates or removes the folder's files whose names have this part.
void damage_file(char const* folder, char const* part_of_name, bool removes);

// Defined in reference.cpp. It trains as train() does, with the C++ optimizer on threads.
void train_in_cpp(scape_settings const* settings, c_rank const* self, void* weights,
                  scape_report* last);

// Defined in trainer.c.
void expect_true(bool holds, char const* what);
void expect_status(scape_status got, scape_status want, char const* part_of_message);
void check(scape_status status);
//! Returns the defaults without their warm-up, so that even the first step is sparse and delayed.
scape_settings without_warm_up(void);
float get_value(void const* array, scape_format dtype, size_t index);
void set_value(void* array, scape_format dtype, size_t index, float value);
void initialize(void* weights, scape_format dtype);
//! Writes a gradient that depends on the weights. Rank 1 has a NaN in `nan_step`.
void backward(void const* weights, void* gradient, scape_format dtype, int rank, int64_t step);
void list_tensors(c_rank const* self, scape_format dtype, scape_tensor* tensors);
scape_status create(scape_optimizer** optimizer, c_rank const* self, scape_tensor const* tensors,
                    size_t count, scape_settings const* settings);
//! Sets the first weights, and creates an optimizer for them.
scape_optimizer* start(c_rank const* self, scape_settings const* settings);
void destroy(scape_optimizer* optimizer);
//! Adds the rank's whole gradient, with one call per tensor.
void add_stacks(scape_optimizer* optimizer, c_rank const* self, scape_format dtype, bool last);
//! Waits for the stream, after which the host may access weights and gradient.
scape_report report_of(scape_optimizer* optimizer);

// Defined in errors.c. It returns a new optimizer whose first step has not been delivered.
scape_optimizer* leave_step_in_flight(c_rank const* self);

// The tests. `folder` is for checkpoints, and does not exist yet.
void test_bits_of_cpp(c_rank const* self, scape_settings settings, char const* folder);
void test_resumed_warm_up(c_rank const* self, int ranks_per_node, char const* folder);
void test_wrapper_checkpoint(c_rank const* self, char const* folder);
void test_delay_is_kept(c_rank const* self, int ranks_per_node);
void test_dense_run_continues(c_rank const* self, scape_format dtype, int ranks_per_node,
                              char const* folder);
void test_recipe_from_adamw(c_rank const* self, char const* folder);
void test_other_rates(c_rank const* self, int ranks_per_node, int delay);
void test_bad_checkpoints(c_rank const* self, char const* folder);
void test_other_shapes(c_rank const* self, char const* folder);
void test_initializers(void);
void test_appended_field(void);
void test_refused_creation(c_rank const* self);
void test_refused_calls(c_rank const* self, char const* folder);
void test_regroup(c_rank const* self, int ranks_per_node);
void test_lost_site(c_rank const* self, int ranks_per_node);
void test_micro_batches(c_rank const* self);
void test_site_restarts_alone(c_rank const* self, char const* folder);
void test_timeout(c_rank const* self);

#ifdef __cplusplus
}
#endif
