// SPDX-License-Identifier: Apache-2.0
//! The Python module scape._core.
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>
#include <nanobind/stl/function.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/unique_ptr.h>
#include <nanobind/stl/vector.h>

#include "channels.hpp"
#include "density_control.hpp"
#include "division.hpp"
#include "link.hpp"
#include "optimizer.hpp"
#include "rates.hpp"
#include "reshard.hpp"
#include "retention.hpp"

namespace nb = nanobind;
using namespace nb::literals;
using namespace scape::pytorch;

#if SCAPE_CUDA
#include <scape/context/cuda.hpp>

#include "device_problem.hpp"
#include "device_threads.hpp"
#include "nonfinite.hpp"

extern template std::unique_ptr<optimizer> scape::pytorch::make_optimizer<scape::cuda_context>(
    std::string_view, std::vector<tensor> const&, scape::sparse_optimizer_options const&,
    process_group, int, scape::layout_options const&, vectors, node_group);
#endif

namespace {

using bytes = nb::ndarray<std::uint8_t const, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

std::string_view view(bytes const& b) {
  return {reinterpret_cast<char const*>(b.data()), b.size()};
}

scape::wire wire_of(std::string const& name) {
  auto const& names = scape::detail::wire_names;
  for (std::size_t i = 0; i < names.size(); ++i) {
    if (!name.empty() && names[i] == name) return static_cast<scape::wire>(i);
  }
  throw std::invalid_argument("wire is '" + name + "', expected " + scape::detail::wire_list());
}

using node_calls = scape::detail::node_calls;

node_group make_node(counts const& lengths, int rank, int size, int batches, bool bfloat16_sums,
                     std::size_t most_rows_bytes, decltype(node_calls::lend) lend,
                     decltype(node_calls::all_gather) all_gather,
                     decltype(node_calls::all_to_all) all_to_all,
                     decltype(node_calls::reduce_scatter) reduce_scatter) {
  return {std::make_shared<scape::detail::node_plan>(lengths, scape::detail::model_part{rank, size},
                                                     batches),
          {std::move(lend), std::move(all_gather), std::move(all_to_all), std::move(reduce_scatter),
           most_rows_bytes},
          bfloat16_sums ? scape::wire::bfloat16 : scape::wire::float32};
}

nb::tuple addresses_of(auto const*... pointers) {
  return nb::make_tuple(reinterpret_cast<address>(pointers)...);
}

nb::tuple sized(auto span) {
  return nb::make_tuple(reinterpret_cast<address>(span.data()), span.size());
}

constexpr char const* without_cuda =
    "scape was installed without CUDA, which needs nvcc 12.4 or later";

//! For what waits for the device or takes long, so that Python's other threads go on meanwhile.
auto unlocked(auto const& call) {
  nb::gil_scoped_release const release;
  return call();
}

using owned_bytes = nb::ndarray<nb::pytorch, std::uint8_t, nb::ndim<1>>;

//! A tensor over `size` bytes at `data`, which `owner` holds.
template <class Owner>
owned_bytes tensor_of(std::unique_ptr<Owner> owner, void* data, std::size_t size) {
  // Freeing pinned memory waits for NCCL's kernels, which only another thread's timeout may end.
  nb::capsule const capsule(
      owner.release(), [](void* p) noexcept { unlocked([p] { delete static_cast<Owner*>(p); }); });
  return {data, {size}, capsule};
}

owned_bytes tensor_of(std::string&& text) {
  auto owner = std::make_unique<std::string>(std::move(text));
  auto& held = *owner;
  return tensor_of(std::move(owner), held.data(), held.size());
}

owned_bytes pinned_bytes([[maybe_unused]] std::size_t size) {
#if SCAPE_CUDA
  auto buffer = unlocked([&] { return std::make_unique<shared_pinned_buffer>(size); });
  auto* const data = buffer->data();
  return tensor_of(std::move(buffer), data, size);
#else
  throw std::invalid_argument(without_cuda);
#endif
}

nb::dict report(optimizer& self, address stream) {
  auto const r = unlocked([&] { return self.report(stream); });
  nb::dict result;
  result["step"] = r.step;
  result["density"] = r.density;
  if (r.next_density > 0) result["next_density"] = r.next_density;
  result["skipped"] = r.skipped;
  result["skipped_steps"] = r.skipped_steps;
  result["gradient_norm"] = r.gradient_norm;
  result["wait_ms"] = r.milliseconds.wait;
  result["total_wait_ms"] = r.milliseconds.total_wait;
  result["transfer_ms"] = r.milliseconds.transfer;
  result["link_mbit_per_s"] = r.link_mbit_per_s;
  result["late_rank"] = r.late_rank;
  result["late_ms"] = r.milliseconds.late;
  return result;
}

void bind_regrouping(nb::module_& m) {
  using claim = scape::detail::state_claim;
  nb::class_<claim>(m, "Claim")
      .def(nb::new_([](std::uint64_t run, std::int64_t generation, std::uint64_t job, int rank,
                       int size, std::int64_t steps, std::int64_t skipped, bool has_stepped,
                       bool is_pending) {
             return claim{{run, generation, job}, rank,        size,
                          {steps, skipped},       has_stepped, is_pending};
           }),
           "run"_a, "generation"_a, "job"_a, "rank"_a, "size"_a, "steps"_a, "skipped"_a,
           "has_stepped"_a, "is_pending"_a);
  m.attr("OF_ANOTHER_RUN") = scape::detail::state_choice::other_run;
  m.attr("LOADED_AHEAD") = scape::detail::state_choice::loaded_ahead;
  m.def(
      "choose_states",
      [](std::vector<std::vector<claim>> const& members) {
        auto choice = scape::detail::choose_states(members);
        return std::pair(choice.leader, std::move(choice.chosen));
      },
      "members"_a);
  m.def(
      "move_state",
      [](process_group const& group, optimizer* next, optimizer* last, addresses weights,
         std::int64_t steps, std::int64_t skipped, address stream) {
        if (next == nullptr && last == nullptr)
          throw std::invalid_argument("next and last are both None");
        auto moved = unlocked([&] {
          return (next != nullptr ? next : last)
              ->move_state(group, next, last, std::move(weights), {steps, skipped}, stream);
        });
        return std::pair(std::move(moved.lost), moved.received_bytes);
      },
      "group"_a, "next"_a.none(), "last"_a.none(), "weights"_a, "steps"_a, "skipped"_a, "stream"_a);
}

//! Maps each recipe's name to its values, as keyword arguments of SparseAdamW.
nb::dict recipes() {
  nb::dict all;
  for (auto const& [name, which] : {std::pair("recommended", scape::recipe_name::recommended),
                                    std::pair("slow_links", scape::recipe_name::slow_links),
                                    std::pair("adaptive", scape::recipe_name::adaptive)}) {
    auto const [options, shards] = scape::settings_of(which);
    nb::dict values;
    values["density"] = options.density;
    values["least_density"] = options.least_density;
    values["wire"] = std::string(scape::wire_name(options.format));
    values["block_length"] = shards.block_length;
    values["ramp_steps"] = options.ramp_steps;
    values["ramp_power"] = options.ramp_power;
    values["damping"] = options.damping;
    values["delay"] = options.delay;
    all[name] = values;
  }
  return all;
}

}  // namespace

NB_MODULE(_core, m) {
  nb::set_leak_warnings(false);  // what is alive when the interpreter ends
  scape::detail::show_warning = [](char const* text) {
    nb::gil_scoped_acquire const acquire;
    if (PyErr_WarnEx(PyExc_RuntimeWarning, text, 1) < 0) throw nb::python_error();
  };
  nb::register_exception_translator([](std::exception_ptr const& thrown, void*) {
    try {
      std::rethrow_exception(thrown);
    } catch (scape::peer_error const& error) {
      nb::object const kind = nb::module_::import_("scape").attr("PeerError");
      PyErr_SetString(kind.ptr(), error.what());
    }
  });

  nb::class_<tensor>(m, "Tensor")
      .def(nb::init<std::string, std::int64_t, bool, std::optional<double>, std::int64_t,
                    std::int64_t, bool, bool>(),
           "name"_a, "length"_a, "sparse"_a, "density"_a.none(), "columns"_a = 0, "rows"_a = 0,
           "transposed"_a = false, "takes_updates"_a = false);

  nb::enum_<element_type>(m, "ElementType")
      .value("float32", element_type::float32)
      .value("bfloat16", element_type::bfloat16)
      .value("float16", element_type::float16);

  nb::class_<process_group>(m, "ProcessGroup")
      .def(nb::init<int, int, decltype(process_group::allocate),
                    decltype(process_group::all_gather), decltype(process_group::exchange)>(),
           "rank"_a, "size"_a, "allocate"_a, "all_gather"_a, "exchange"_a)
      .def_rw("allocate_extra", &process_group::allocate_extra);

  nb::class_<node_group>(m, "NodeGroup")
      .def(nb::new_(&make_node), "lengths"_a, "rank"_a, "size"_a, "batches"_a, "bfloat16_sums"_a,
           "most_rows_bytes"_a, "lend"_a, "all_gather"_a, "all_to_all"_a, "reduce_scatter"_a.none())
      .def("slice_of",
           [](node_group const& self, std::size_t tensor) {
             auto const own = self.plan->cut.slice_of(tensor);
             return std::pair(own.begin, own.end);
           })
      .def("slice_lengths",
           [](node_group const& self, std::size_t tensor) {
             counts all;  // by local rank
             for (int rank = 0; rank < self.plan->cut.part.count; ++rank)
               all.push_back(self.plan->cut.slice_of(tensor, rank).size());
             return all;
           })
      .def("batches", [](node_group const& self) {
        std::vector<std::pair<std::int64_t, std::int64_t>> all;  // first element, length of a row
        for (auto const& batch : self.plan->cut.batches)
          all.emplace_back(batch.model_begin, batch.parts.row());
        return all;
      });

  nb::call_guard<nb::gil_scoped_release> const without_gil;
  nb::class_<optimizer>(m, "Optimizer")
      .def("add_gradients", &optimizer::add_gradients, "tensors"_a, "addresses"_a, "type"_a,
           "stream"_a, without_gil)
      .def("complete_from", &optimizer::complete_from, "tensor"_a, "stream"_a, without_gil)
      .def("check", &optimizer::check, "weights"_a, "gradients"_a, "stream"_a, "may_send"_a = false,
           without_gil)
      .def("reduce", &optimizer::reduce, "stream"_a, without_gil)
      .def("update", &optimizer::update, "stream"_a, without_gil)
      .def("all_gather", &optimizer::all_gather, "stream"_a, without_gil)
      .def("select", &optimizer::select, "stream"_a, without_gil)
      .def("wait_for_masks", &optimizer::wait_for_masks, "stream"_a, without_gil)
      .def("restart_boosts", &optimizer::restart_boosts, "begin"_a, "end"_a, "stream"_a)
      .def("boost_memory",
           [](optimizer& self) {
             auto const [boosts, drift] = self.boost_memory();
             return nb::make_tuple(sized(boosts), sized(drift));
           })
      .def("reload_boosts", &optimizer::reload_boosts, "stream"_a, without_gil)
      .def("memory",
           [](optimizer const& self) {
             auto const s = self.memory();
             return addresses_of(s.nonfinite, s.squared_norm, s.arguments, s.settings, s.steps,
                                 s.divisor, s.skipped);
           })
      .def("intact", &optimizer::intact)
      .def("shard",
           [](optimizer const& self) {
             auto const s = self.shard();
             return nb::make_tuple(counts(s.boundaries.begin(), s.boundaries.end()), s.residual,
                                   sized(s.first_moment), sized(s.second_moment),
                                   sized(s.weight_residual), sized(s.ages));
           })
      .def("delays", &optimizer::delays)
      .def("deliver", &optimizer::deliver, "weights"_a, "stream"_a, without_gil)
      .def("hand_over", &optimizer::hand_over, "stream"_a, without_gil)
      .def("send_delayed", &optimizer::send_delayed, "stream"_a, without_gil)
      .def("reduce_delayed", &optimizer::reduce_delayed, "stream"_a, without_gil)
      .def("update_delayed", &optimizer::update_delayed, "stream"_a, without_gil)
      .def("density", &optimizer::density)
      .def("set_max_norm", &optimizer::set_max_norm, "max_norm"_a)
      .def("set_shares", &optimizer::set_shares, "shares"_a, "spare"_a, "stream"_a)
      .def_prop_ro("spare_bytes", &optimizer::spare_bytes)
      .def("arrive", &optimizer::arrive, "stream"_a)
      .def("note_meeting", &optimizer::note_meeting, "stream"_a)
      .def("link_times", &optimizer::link_times, "stream"_a)
      .def("choose_density", &optimizer::choose_density, "call"_a, "density"_a)
      .def("is_link_bound", &optimizer::is_link_bound, "stream"_a, without_gil)
      .def("flush_next", &optimizer::flush_next, "stream"_a, without_gil)
      .def_prop_ro("awaits_pieces", &optimizer::awaits_pieces)
      .def_prop_ro("state_bytes", &optimizer::state_bytes)
      .def_prop_ro("pinned_bytes", &optimizer::pinned_bytes)
      .def("report", report, "stream"_a)
      .def(
          "save",
          [](optimizer& self, address stream) {
            return tensor_of(unlocked([&] { return self.save(stream); }));
          },
          "stream"_a)
      .def(
          "read",
          [](optimizer& self, bytes const& state, address stream) {
            return unlocked([&] { return self.read(view(state), stream); });
          },
          "state"_a, "stream"_a, nb::keep_alive<0, 1>())
      .def("read_only_flight", &optimizer::read_only_flight)
      .def_prop_ro("failed", &optimizer::failed)
      .def("interrupt", &optimizer::interrupt)
      .def(
          "progress",
          [](optimizer& self, address stream) {
            auto const reached = self.progress(stream);
            return std::pair(reached.steps, reached.skipped);
          },
          "stream"_a, without_gil);

  nb::class_<loaded_state>(m, "LoadedState")
      .def_ro("calls", &loaded_state::calls)
      .def(
          "restore", [](loaded_state const& self) { self.restore(); }, without_gil);

  bind_resharding(m);
  bind_regrouping(m);
  bind_channels(m);
  bind_density_control(m);
  bind_division(m);
  bind_link(m);
  bind_rates(m);
  bind_retention(m);
#if SCAPE_CUDA
  m.def("flag_nonfinite", &flag_nonfinite);
  m.def("relax_capture_mode", &relax_capture_mode);
#endif
  m.def("warm_up_allowance", &scape::detail::warm_up_allowance, "parameters"_a);
  m.def("recipes", &recipes);
  m.def("pinned_bytes", pinned_bytes, "size"_a);
  m.def("device_problem", []() -> std::string {
#if SCAPE_CUDA
    return device_problem(probe_kernel());
#else
    return without_cuda;
#endif
  });

  m.def(
      "make_optimizer",
      [](std::string const& rule, std::vector<tensor> const& tensors, process_group group,
         std::string const& wire, double density, std::int64_t ramp_steps, float beta1, float beta2,
         float epsilon, float max_norm, bool cuda, int threads, int block_length,
         counts const& boundaries, int lag, bool master_weights, element_type type,
         address residual, int buckets, bool bfloat16_residual, double ramp_power,
         node_group const* in_node, int delay, std::int64_t delay_start, int damping,
         double least_density, std::vector<double> const& densities) {
        scape::sparse_optimizer_options const options{
            .density = density,
            .ramp_steps = ramp_steps,
            .beta1 = beta1,
            .beta2 = beta2,
            .epsilon = epsilon,
            .max_norm = max_norm,
            .format = wire_of(wire),
            .lag = lag,
            .master_weights = master_weights,
            .offload_residual = residual != 0,
            .buckets = buckets,
            .residual_format = bfloat16_residual ? scape::wire::bfloat16 : scape::wire::float32,
            .ramp_power = ramp_power,
            .delay = delay,
            .delay_start = delay_start,
            .damping = damping,
            .least_density = least_density,
            .densities = densities};
        // 128 elements are 16 bytes of an uncompressed mask, which NCCL copies fastest.
        scape::layout_options shards{
            .alignment = 128, .boundaries = boundaries, .block_length = block_length};
        if (boundaries.empty()) shards.balance = density;
        auto const node = in_node != nullptr ? *in_node : node_group{};
        if (cuda) {
#if SCAPE_CUDA
          return make_optimizer<scape::cuda_context>(rule, tensors, options, std::move(group), 1,
                                                     shards, {type, residual}, node);
#else
          throw std::invalid_argument(without_cuda);
#endif
        }
        return make_optimizer<scape::host_context>(rule, tensors, options, std::move(group),
                                                   threads, shards, {type, residual}, node);
      },
      "rule"_a, "tensors"_a, "group"_a, "wire"_a, "density"_a, "ramp_steps"_a, "beta1"_a, "beta2"_a,
      "epsilon"_a, "max_norm"_a, "cuda"_a, "threads"_a, "block_length"_a, "boundaries"_a, "lag"_a,
      "master_weights"_a, "type"_a, "residual"_a, "buckets"_a = 0, "bfloat16_residual"_a = false,
      "ramp_power"_a = 1.0, "node"_a.none() = nullptr, "delay"_a = 0, "delay_start"_a = -1,
      "damping"_a = 0, "least_density"_a = 0.0, "densities"_a = std::vector<double>());
}
