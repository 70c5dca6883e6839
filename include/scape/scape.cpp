// SPDX-License-Identifier: Apache-2.0
//! @file
//! Defines the functions of scape.h. Compile it once per program as C++20: with SCAPE_C_MPI, or as
//! CUDA with SCAPE_C_NCCL. The CMake targets scape::c_mpi and scape::c_nccl do that.

#ifndef SCAPE_NO_DEPRECATED
#define SCAPE_NO_DEPRECATED
#endif

#include <scape/scape.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#ifdef SCAPE_C_NCCL
#include <scape/hierarchy/nccl.hpp>
#include <scape/optim/hierarchical_optimizer.cuh>
#include <scape/optim/make_optimizer.cuh>
#else
#include <scape/hierarchy/mpi.hpp>
#endif
#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/detail/c/status.hpp>
#include <scape/detail/c/structs.hpp>
#include <scape/detail/c/tensors.hpp>

namespace scape::detail::c {

#ifdef SCAPE_C_NCCL

//! The trainer's communicator, and where the optimizer computes.
struct backend {
  using context_type = cuda_context;

  backend(caller op, scape_settings const& s, ncclComm_t job, cudaStream_t stream)
      : comm(required(op, job, "comm")),
        options{.deadline = timeout_of(op, "timeout_seconds", s.timeout_seconds),
                .preconnect = true},
        ctx(stream, {}) {
    expect(s.threads == 1, op, "threads applies only to MPI; leave it at 1");
    if (auto const seconds = s.startup_timeout_seconds; seconds != 0)
      options.startup_deadline = timeout_of(op, "startup_timeout_seconds", seconds);
    // The stream may still be writing the weights and moments that are about to be read.
    if (s.adamw_steps > 0) runtime<cuda_context>::finish(op, ctx);
  }
  //! Returns the base class, so that flat and hierarchical optimizers share their compiled code.
  [[nodiscard]] nccl_communicator connect() const { return nccl_communicator_ref(comm, options); }
  //! Collective. Unlike connect(), it does not make NCCL connect all pairs of ranks.
  [[nodiscard]] std::vector<node_claim> gather(caller op, node_claim own) const {
    nccl_communicator_ref all(comm, {options.deadline, options.startup_deadline});
    return gather_claims({op.operation, all.rank(), all.size()}, all, own);
  }
  [[nodiscard]] cudaStream_t where() const noexcept { return ctx.stream; }

  ncclComm_t comm;
  nccl_options options;
  cuda_context ctx;
};

#else

//! The trainer's communicator, and where the optimizer computes.
struct backend {
  using context_type = host_context;

  backend(caller op, scape_settings const& s, MPI_Comm job)
      : comm(job),
        options{.deadline = timeout_of(op, "timeout_seconds", s.timeout_seconds)},
        pool(s.threads == 1 ? nullptr : std::make_unique<host_pool>(s.threads)) {
    expect(s.startup_timeout_seconds == 0, op,
           "startup_timeout_seconds applies only to NCCL; raise timeout_seconds instead");
  }
  [[nodiscard]] mpi_communicator connect() const { return mpi_communicator(comm, options); }
  //! Collective.
  [[nodiscard]] std::vector<node_claim> gather(caller, node_claim own) const {
    auto all = connect();
    return scape::gather(ctx, all, own);
  }
  [[nodiscard]] host_pool* where() const noexcept { return pool.get(); }

  MPI_Comm comm;
  mpi_options options;
  std::unique_ptr<host_pool> pool;
  host_context ctx;
};

//! Makes MPI_Finalize wait for the delayed step of an optimizer that was not destroyed, whose
//! thread would otherwise crash. MPI deletes the attributes of MPI_COMM_SELF before anything else.
class finalize_guard {
 public:
  finalize_guard(caller op, rank_optimizer& optimizer) {
    check_mpi(MPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, wait, &key_, nullptr), op,
              "MPI_Comm_create_keyval");
    check_mpi(MPI_Comm_set_attr(MPI_COMM_SELF, key_, &optimizer), op, "MPI_Comm_set_attr");
  }
  finalize_guard(finalize_guard const&) = delete;
  finalize_guard& operator=(finalize_guard const&) = delete;
  ~finalize_guard() {
    if (mpi_finalized()) return;
    MPI_Comm_delete_attr(MPI_COMM_SELF, key_);
    MPI_Comm_free_keyval(&key_);
  }

 private:
  static int wait(MPI_Comm, int, void* optimizer, void*) noexcept {
    try {
      static_cast<rank_optimizer*>(optimizer)->wait_for_masks();
    } catch (...) {  // NOLINT(bugprone-empty-catch): a failed step has ended too
    }
    return MPI_SUCCESS;
  }

  int key_ = MPI_KEYVAL_INVALID;
};

#endif

//! Collective. Connects the ranks, as nodes if the settings ask for that.
static std::unique_ptr<rank_optimizer> make_rank_optimizer(caller op, backend const& job,
                                                           description model,
                                                           scape_settings const& settings) {
  auto const over = [&]<class Ranks>(Ranks ranks) -> std::unique_ptr<rank_optimizer> {
    if (settings.dtype == SCAPE_FLOAT32)
      return std::make_unique<typed_optimizer<float, Ranks>>(std::move(ranks), model, job.where());
    return std::make_unique<typed_optimizer<bfloat16, Ranks>>(std::move(ranks), model, job.where());
  };
  // Ranks that disagree would enter different collectives below, some of which have no timeout.
  for (int rank = 0; auto const& theirs : job.gather(op, {0, settings.ranks_per_node})) {
    expect_equal(op, concat({"ranks_per_node of rank ", rank++}), theirs.ranks_per_node,
                 settings.ranks_per_node, "give all ranks the same value");
  }
  if (settings.ranks_per_node != 1) {
    auto nodes = make_hierarchy(job.comm, settings.ranks_per_node, job.options);
    // With one rank per machine, the flat optimizer saves a copy of the gradient.
    if (nodes.ranks_per_node() > 1) return over(std::move(nodes));
    model.options.bfloat16_node_sums = false;
  }
  return over(job.connect());
}

//! Maps tensors and layers to the optimizer's spans, and checks the order of a step's calls.
class layered_optimizer {
 public:
  layered_optimizer(caller op, backend job, description model,
                    std::span<scape_tensor const> tensors, scape_settings const& settings)
      : job_(std::move(job)), stacks_(check_tensors(op, job_.ctx, tensors, settings)) {
    append_spans(model, tensors, stacks_);
    expect_valid_options(op, model);
    received_.resize(model.spans.size());
    optimizer_ = make_rank_optimizer(op, job_, std::move(model), settings);
  }

  [[nodiscard]] rank_optimizer& optimizer() const noexcept { return *optimizer_; }

  //! Checks all layers before it adds one, so that a refused call has no effect.
  void add_gradient(caller op, std::size_t tensor, int layer, void const* gradient,
                    std::size_t length, bool last) {
    auto const spans = spans_of(op, tensor, layer);
    auto const& stack = stacks_[tensor];
    expect(length == 0 || length == spans.size() * stack.layer_length, op, [&] {
      return concat({"the gradient of '", stack.name, "' has the length ", std::to_string(length),
                     ", expected ", std::to_string(spans.size() * stack.layer_length), " for ",
                     spans.size() == 1 ? "one layer" : "all layers"});
    });
    for (auto const span : spans) {
      expect(received_[span] != gradients::all, op, [&] {
        return concat({"tensor '", stack.name, "' has had its last gradient in this step; pass ",
                       "last = false for earlier micro-batches, and call scape_finish_step"});
      });
    }
    auto const* next =
        length == 0 ? nullptr : static_cast<std::byte const*>(required(op, gradient, "gradient"));
    runtime<backend::context_type>::expect_reachable(op, job_.ctx, {{"gradient", next, 1}});
    for (auto const span : spans) {
      optimizer_->add_gradient(span, next, last);
      received_[span] = last ? gradients::all : gradients::some;
      if (next != nullptr) next += stack.layer_bytes;
    }
  }

  void finish_step(caller op, float learning_rate) {
    expect(!(learning_rate < 0), op, "the learning rate is negative");
    for (auto const& stack : stacks_) {
      for (std::size_t layer = 0; layer < stack.spans.size(); ++layer) {
        expect(received_[stack.spans[layer]] != gradients::none, op, [&] {
          return concat({"layer ", std::to_string(layer), " of tensor '", stack.name,
                         "' has no gradient in this step; call scape_add_gradient first, with a ",
                         "length of 0 if it is unused"});
        });
      }
    }
    optimizer_->finish_step(learning_rate);
    std::ranges::fill(received_, gradients::none);
  }

  [[nodiscard]] std::int64_t load(caller op, char const* folder) {
    expect(
        std::ranges::count(received_, gradients::none) == std::ssize(received_), op,
        "gradients were added; finish the step first, or after a failure create a new optimizer");
    return optimizer_->load(required(op, folder, "folder"));
  }

 private:
  //! Which of a span's gradients have been added in the current step.
  enum class gradients : std::uint8_t { none, some, all };

  [[nodiscard]] std::span<std::size_t const> spans_of(caller op, std::size_t tensor,
                                                      int layer) const {
    expect(tensor < stacks_.size(), op, [&] {
      return concat(
          {"tensor is ", std::to_string(tensor), ", expected 0 to ", std::ssize(stacks_) - 1});
    });
    std::span const spans(stacks_[tensor].spans);
    if (layer == SCAPE_ALL_LAYERS) return spans;
    expect(layer >= 0 && layer < std::ssize(spans), op, [&] {
      return concat({"the layer of '", stacks_[tensor].name, "' is ", layer, ", expected 0 to ",
                     std::ssize(spans) - 1, " or SCAPE_ALL_LAYERS"});
    });
    return spans.subspan(at(layer), 1);
  }

  backend job_;
  std::vector<stacked_tensor> stacks_;
  std::vector<gradients> received_;  // One entry per span.
  std::unique_ptr<rank_optimizer> optimizer_;
};

}  // namespace scape::detail::c

struct scape_optimizer : scape::detail::c::layered_optimizer {
  using layered_optimizer::layered_optimizer;
#ifdef SCAPE_C_MPI
  scape::detail::c::finalize_guard guard{"create", optimizer()};
#endif
};

namespace {

using scape::detail::caller;
using namespace scape::detail::c;

//! `handles` are the communicator, and for NCCL the stream.
template <class... Handles>
scape_status create(scape_optimizer** optimizer, scape_tensor const* tensors, std::size_t count,
                    scape_settings const* settings, Handles... handles) noexcept {
  return status_of([&] {
    caller const op = "create";
    *required(op, optimizer, "optimizer") = nullptr;
    auto const s = read_settings(op, settings);
    auto model = describe(op, s);
    auto const list = read_tensors(op, tensors, count);
    // NOLINTNEXTLINE(bugprone-unhandled-exception-at-new): status_of() catches it
    *optimizer = new scape_optimizer(op, backend(op, s, handles...), std::move(model), list, s);
  });
}

//! Calls f(op, *optimizer). After a failure the optimizer lets go of the communicator, which the
//! trainer is about to abort.
template <class F>
scape_status call(caller op, scape_optimizer* optimizer, F const& f) noexcept {
  auto const status = status_of([&] { f(op, *required(op, optimizer, "optimizer")); });
  if (optimizer != nullptr && (status == SCAPE_LOST_PEER || status == SCAPE_FAILED))
    status_of([&] { optimizer->optimizer().abort(last_error.data()); });
  return status;
}

}  // namespace

char const* scape_last_error(void) { return last_error.data(); }

scape_status scape_init_settings(scape_settings* settings, size_t size) {
  scape_settings const defaults = SCAPE_SETTINGS_INITIALIZER;
  return status_of([&] { write_struct("init_settings", settings, size, "settings", defaults); });
}

scape_status scape_use_recipe(scape_settings* settings, scape_recipe recipe) {
  return status_of([&] { use_recipe("use_recipe", settings, recipe); });
}

scape_status scape_init_tensor(scape_tensor* tensor, size_t size, char const* name, void* weights,
                               size_t layers, size_t rows, size_t columns) {
  scape_tensor const defaults = SCAPE_TENSOR(name, weights, layers, rows, columns);
  return status_of([&] { write_struct("init_tensor", tensor, size, "tensor", defaults); });
}

#ifdef SCAPE_C_NCCL
scape_status scape_create_nccl(scape_optimizer** optimizer, ncclComm_t comm, cudaStream_t stream,
                               scape_tensor const* tensors, size_t count,
                               scape_settings const* settings) {
  return create(optimizer, tensors, count, settings, comm, stream);
}
#else
scape_status scape_create_mpi(scape_optimizer** optimizer, MPI_Comm comm,
                              scape_tensor const* tensors, size_t count,
                              scape_settings const* settings) {
  return create(optimizer, tensors, count, settings, comm);
}
#endif

void scape_destroy(scape_optimizer* optimizer) { delete optimizer; }

scape_status scape_add_gradient(scape_optimizer* optimizer, size_t tensor, int layer,
                                void const* gradient, size_t length, bool last) {
  return call("add_gradient", optimizer, [&](caller op, auto& self) {
    self.add_gradient(op, tensor, layer, gradient, length, last);
  });
}

scape_status scape_set_shares(scape_optimizer* optimizer, double const* shares, size_t count) {
  return call("set_shares", optimizer, [&](caller op, auto& self) {
    self.optimizer().set_shares({count == 0 ? nullptr : required(op, shares, "shares"), count});
  });
}

scape_status scape_finish_step(scape_optimizer* optimizer, float learning_rate) {
  return call("finish_step", optimizer,
              [&](caller op, auto& self) { self.finish_step(op, learning_rate); });
}

scape_status scape_deliver(scape_optimizer* optimizer) {
  return call("deliver", optimizer, [](caller, auto& self) { self.optimizer().deliver(); });
}

scape_status scape_wait(scape_optimizer* optimizer) {
  return call("wait", optimizer, [](caller, auto& self) {
    self.optimizer().wait_for_masks();
    (void)self.optimizer().report();  // It waits for the stream, with the communicator's timeout.
  });
}

scape_status scape_get_report(scape_optimizer* optimizer, scape_report* report) {
  return call("get_report", optimizer, [&](caller op, auto& self) {
    auto const size = size_of<scape_report>(op, report, "report");
    auto const last = self.optimizer().report();
    write_struct(
        op, report, size, "report",
        scape_report{size, last.step, last.skipped_steps, last.bytes.total(), last.gradient_norm});
  });
}

scape_status scape_save(scape_optimizer* optimizer, char const* folder) {
  return call("save", optimizer, [&](caller op, auto& self) {
    self.optimizer().save(required(op, folder, "folder"));
  });
}

scape_status scape_load(scape_optimizer* optimizer, char const* folder, int64_t* step) {
  return call("load", optimizer, [&](caller op, auto& self) {
    required(op, step, "step");
    *step = self.load(op, folder);
  });
}
