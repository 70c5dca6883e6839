// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! All that a C++17 trainer sees of scape. It includes none of scape's headers.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#if defined(TRAINER_NCCL)
#include <cuda_runtime.h>
#include <nccl.h>
#elif defined(TRAINER_MPI)
#include <mpi.h>
#endif

namespace trainer {

#if defined(TRAINER_NCCL)
//! The trainer's communicator and stream, which must outlive the optimizer.
struct rank_link {
  ncclComm_t comm;
  cudaStream_t stream;
};
#elif defined(TRAINER_MPI)
//! The optimizer duplicates the communicator. Destroy it before MPI_Finalize.
struct rank_link {
  MPI_Comm comm;
};
#else
//! Connects the trainer's threads. It starts none.
struct thread_team;
std::shared_ptr<thread_team> make_thread_team(int ranks);

struct rank_link {
  std::shared_ptr<thread_team> team;
  int rank;
};
#endif

struct tensor {
  std::string name;
  float* weights;
  std::size_t length;
  bool matrix;              //!< the others are always sent, and have no weight decay
  std::size_t columns = 0;  //!< for damping: the length of a row, which spans a layer's inputs
};

struct adamw_settings {
  double density = 0.1;  //!< 1 also turns quantization off
  std::int64_t ramp_steps = 0;
  float beta1 = 0.9F, beta2 = 0.95F, epsilon = 1e-8F, weight_decay = 0.1F, max_norm = 1;
  double ramp_power = 1;
  int damping = 0;  //!< directions per matrix
  int delay = 0;    //!< 1 overlaps a step's communication with the next step
};

struct step_result {
  std::int64_t skipped_steps;   //!< so far
  std::int64_t bytes_received;  //!< in the last step
  double gradient_norm;         //!< of what the last step sent; needs max_norm
};

//! One per rank; all ranks make the same calls. Failures are std::runtime_errors. With NCCL, all
//! pointers are to device memory.
class sparse_adamw {
 public:
  //! `tensors` are in the order of the forward pass, wherever they are in memory.
  sparse_adamw(rank_link const& link, std::vector<tensor> const& tensors,
               adamw_settings const& settings);
  ~sparse_adamw();

  //! The gradient's memory may be reused at once; with NCCL, in the order of the stream.
  void add_gradient(std::size_t tensor, float const* gradient);
  void finish_step(float learning_rate);
  //! With a delay, applies the last step's changes. Call it after the last step.
  void deliver();
  //! With NCCL, waits for the device.
  [[nodiscard]] step_result result();

  void save(std::string const& folder);
  //! Restores weights and state if the folder has a checkpoint. Returns the next step's number.
  [[nodiscard]] std::int64_t load(std::string const& folder);

 private:
  struct state;
  std::unique_ptr<state> state_;
};

}  // namespace trainer
