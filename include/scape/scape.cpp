// SPDX-License-Identifier: Apache-2.0
//! @file
//! Defines the functions of scape.h. Compile it once per program as C++20, or for GPUs as CUDA,
//! with the macros that scape.h names. The CMake targets scape::c_* do that.

#include <scape/scape.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#if defined(SCAPE_C_STAGED)
#include <scape/detail/c/backend_staged.cuh>
#elif defined(SCAPE_C_NCCL)
#include <scape/detail/c/backend_nccl.cuh>
#elif defined(SCAPE_C_HOST)
#include <scape/detail/c/backend_host.hpp>
#else
#include <scape/detail/c/backend_mpi.hpp>
#endif
#ifdef SCAPE_C_WITH_GLOO
#include <scape/comm/gloo.hpp>
#endif
#ifdef SCAPE_C_WITH_MPI
#include <scape/hierarchy/mpi.hpp>
#endif
#include <scape/detail/c/rank_optimizer.hpp>
#include <scape/detail/c/settings.hpp>
#include <scape/detail/c/status.hpp>
#include <scape/detail/c/structs.hpp>
#include <scape/detail/c/tensors.hpp>
#include <scape/detail/c/transport_adapter.hpp>
#include <scape/regroup.hpp>

namespace scape::detail::c {

using flat_ranks = decltype(std::declval<backend&>().connect());
using node_ranks = decltype(std::declval<backend&>().nodes(0));

//! Collective. Connects the ranks, as nodes if the settings ask for that.
static std::unique_ptr<rank_optimizer> make_rank_optimizer(caller op, backend& job,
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
    auto nodes = job.nodes(settings.ranks_per_node);
    // With one rank per machine, the flat optimizer saves a copy of the gradient.
    if (nodes.ranks_per_node() > 1) return over(std::move(nodes));
    model.options.bfloat16_node_sums = model.options.overlap_node_sums = false;
  }
  return over(job.connect());
}

//! Maps tensors and layers to the optimizer's spans, and checks the order of a step's calls.
class layered_optimizer {
 public:
  layered_optimizer(caller op, backend job, description model,
                    std::span<scape_tensor const> tensors, scape_settings const& settings)
      : job_(std::move(job)),
        stacks_(check_tensors(op, job_.ctx, tensors, settings)),
        dtype_(settings.dtype),
        densities_(model.densities) {
    append_spans(model, tensors, stacks_);
    expect_valid_options(op, model);
    received_.resize(model.spans.size());
    weights_ = model.weights;
    optimizer_ = make_rank_optimizer(op, job_, std::move(model), settings);
  }

  [[nodiscard]] rank_optimizer& optimizer() const noexcept { return *optimizer_; }

  void abort(std::string const& why) {
    optimizer_->abort(why);
    job_.abort(why);
  }

  [[nodiscard]] micro_batch next_micro_batch(std::int64_t total) {
    auto const next = optimizer_->next_micro_batch(total);
    has_no_batch_ = !next && !has_batch_;
    has_batch_ = next.has_value();
    return next.value_or(micro_batch{.index = -1});
  }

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
        expect(has_no_batch_ || received_[stack.spans[layer]] != gradients::none, op, [&] {
          return concat({"layer ", std::to_string(layer), " of tensor '", stack.name,
                         "' has no gradient in this step; call scape_add_gradient first, with a ",
                         "length of 0 if it is unused"});
        });
      }
    }
    optimizer_->finish_step(learning_rate);
    std::ranges::fill(received_, gradients::none);
    has_batch_ = has_no_batch_ = false;
  }

  [[nodiscard]] std::int64_t load(caller op, char const* folder) {
    expect(
        std::ranges::count(received_, gradients::none) == std::ssize(received_), op,
        "gradients were added; finish the step first, or after a failure create a new optimizer");
    return optimizer_->load(required(op, folder, "folder"));
  }

  //! See scape_regroup(). This object is `members`, and so one of `next` and `last`.
  template <class Real>
  [[nodiscard]] std::int64_t regroup(caller op, layered_optimizer* next, layered_optimizer* last) {
    using flat = typed_optimizer<Real, flat_ranks>;
    using nodes = typed_optimizer<Real, node_ranks>;
    auto const typed = [&](layered_optimizer* each) -> std::variant<flat*, nodes*> {
      auto* const erased = each == nullptr ? nullptr : each->optimizer_.get();
      if (auto* const found = dynamic_cast<nodes*>(erased)) return found;
      auto* const found = dynamic_cast<flat*>(erased);
      expect(found != nullptr || erased == nullptr, op, "next and last differ in dtype");
      return found;
    };
    auto const to = typed(next), from = typed(last);
    if (next != nullptr && last != nullptr) {
      expect(next->weights_ == last->weights_, op, "next and last must have the same weights");
      if constexpr (!std::is_same_v<backend::context_type, host_context>)
        expect(next->job_.where() == last->job_.where(), op, "next and last differ in stream");
    }
    auto const move_over = [&](flat_ranks& all) {
      return std::visit(
          [&](auto* newer, auto* older) {
            auto const run = [&](auto& own) {
              return scape::regroup(own.optimizer().context(), all,
                                    newer ? &newer->optimizer() : nullptr,
                                    older ? &older->optimizer() : nullptr, own.weights());
            };
            return (newer != nullptr ? run(*newer) : run(*older)).step;
          },
          to, from);
    };
    if (auto* const own = dynamic_cast<flat*>(optimizer_.get())) return move_over(own->ranks());
    auto all = job_.connect();
    return move_over(all);
  }
  [[nodiscard]] scape_format dtype() const noexcept { return dtype_; }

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
  scape_format dtype_;
  std::shared_ptr<std::vector<double> const> densities_;  // The optimizer points into them.
  // These two have one entry per span.
  std::vector<gradients> received_;
  std::vector<void*> weights_;
  // Whether next_micro_batch() has just returned one, and whether it had none for this step.
  bool has_batch_ = false, has_no_batch_ = false;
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

//! Returns what the backend takes for one of the trainer's handles.
template <class Handle>
Handle adopt(caller, Handle handle) {
  return handle;
}
[[maybe_unused]] transport_communicator adopt(caller op, scape_transport const* transport) {
  return {op, transport};
}

//! `job` is the communicator or the transport. On GPUs, the stream follows.
template <class Job, class... Stream>
scape_status create(scape_optimizer** optimizer, scape_tensor const* tensors, std::size_t count,
                    scape_settings const* settings, Job job, Stream... stream) noexcept {
  return status_of([&] {
    caller const op = "create";
    if (optimizer != nullptr) *optimizer = nullptr;
    auto ranks = adopt(op, job);  // It comes first, so that any failure destroys a transport.
    required(op, optimizer, "optimizer");
    auto const s = read_settings(op, settings);
    auto model = describe(op, s);
    auto const list = read_tensors(op, tensors, count);
    // NOLINTNEXTLINE(bugprone-unhandled-exception-at-new): status_of() catches it
    *optimizer = new scape_optimizer(op, backend(op, s, std::move(ranks), stream...),
                                     std::move(model), list, s);
  });
}

//! Calls f(op, *optimizer). After a failure the optimizer lets go of the communicator, which the
//! trainer is about to abort.
template <class F>
scape_status call(caller op, scape_optimizer* optimizer, F const& f) noexcept {
  auto const status = status_of([&] { f(op, *required(op, optimizer, "optimizer")); });
  if (optimizer != nullptr && (status == SCAPE_LOST_PEER || status == SCAPE_FAILED))
    status_of([&] { optimizer->abort(last_error.data()); });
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

#ifdef SCAPE_C_WITH_GLOO
scape_status scape_connect_gloo(scape_transport* transport, char const* address, int rank,
                                int ranks, scape_settings const* settings) {
  return status_of([&] {
    caller const op = "connect_gloo";
    auto const options = timeouts_of<scape::gloo_options>(op, read_settings(op, settings));
    *required(op, transport, "transport") = {};
    *transport = transport_over(
        scape::gloo_communicator(required(op, address, "address"), rank, ranks, options),
        [](scape::gloo_communicator& job, int color, int key) { return job.split(color, key); });
  });
}
#endif
#ifdef SCAPE_C_WITH_MPI
scape_status scape_connect_mpi(scape_transport* transport, MPI_Comm comm,
                               scape_settings const* settings) {
  return status_of([&] {
    caller const op = "connect_mpi";
    scape::mpi_options const options{
        .deadline = timeout_of(op, "timeout_seconds", read_settings(op, settings).timeout_seconds)};
    *required(op, transport, "transport") = {};
    scape::mpi_communicator all(comm, options);
    static_cast<void>(scape::detail::comm_lock::of(op, all));  // It checks MPI's thread level.
    *transport = transport_over(std::move(all), [=](auto& job, int color, int key) {
      return scape::detail::mpi_split(op, job.native_handle(), color, key, options);
    });
  });
}
#endif

#if defined(SCAPE_C_STAGED)
scape_status scape_create_staged(scape_optimizer** optimizer, scape_transport const* transport,
                                 cudaStream_t stream, scape_tensor const* tensors, size_t count,
                                 scape_settings const* settings) {
  return create(optimizer, tensors, count, settings, transport, stream);
}
#elif defined(SCAPE_C_HOST)
scape_status scape_create_host(scape_optimizer** optimizer, scape_transport const* transport,
                               scape_tensor const* tensors, size_t count,
                               scape_settings const* settings) {
  return create(optimizer, tensors, count, settings, transport);
}
#elif defined(SCAPE_C_NCCL)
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

scape_status scape_next_micro_batch(scape_optimizer* optimizer, int64_t total, int64_t* index,
                                    bool* last) {
  return call("next_micro_batch", optimizer, [&](caller op, auto& self) {
    required(op, index, "index");
    required(op, last, "last");
    auto const next = self.next_micro_batch(total);
    *index = next.index;
    *last = next.last;
  });
}

scape_status scape_regroup(scape_optimizer* next, scape_optimizer* last, scape_optimizer* members,
                           int64_t* step) {
  caller const op = "regroup";
  auto const refusal = status_of([&] {
    required(op, step, "step");
    scape::detail::expect(members != nullptr && (members == next) != (members == last), op,
                          "members must be one of next and last, which must differ");
  });
  if (refusal != SCAPE_OK) return refusal;
  auto const status = call(op, members, [&](caller, layered_optimizer& self) {
    *step = self.dtype() == SCAPE_FLOAT32 ? self.regroup<float>(op, next, last)
                                          : self.regroup<scape::bfloat16>(op, next, last);
  });
  if (next != nullptr && (status == SCAPE_LOST_PEER || status == SCAPE_FAILED))
    status_of([&] { next->abort(last_error.data()); });
  return status;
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
    auto const& ms = last.milliseconds;
    write_struct(
        op, report, size, "report",
        scape_report{size, last.step, last.skipped_steps, last.bytes.total(), last.gradient_norm,
                     ms.wait, ms.transfer, last.link_mbit_per_s, ms.late, last.late_rank,
                     ms.total_wait, last.density, last.next_density});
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
