// SPDX-License-Identifier: Apache-2.0
//! The bindings of scape._core that read and reshard saved optimizer states (records), and that
//! average the ranks' error-feedback residuals for a checkpoint.
#include "reshard.hpp"

#include <nanobind/stl/function.h>
#include <nanobind/stl/optional.h>
#include <nanobind/stl/pair.h>
#include <nanobind/stl/shared_ptr.h>
#include <nanobind/stl/string.h>
#include <nanobind/stl/vector.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <numeric>
#include <optional>
#include <ostream>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "optimizer.hpp"
#include "record_source.hpp"
#include "tensor_match.hpp"

namespace scape::pytorch {
namespace {

namespace nb = nanobind;
using namespace nb::literals;

using numpy_bytes = nb::ndarray<nb::numpy, std::uint8_t, nb::ndim<1>>;

//! Returns a NumPy byte array that takes ownership of `values`.
template <class Container>
numpy_bytes array_of(Container values) {
  nb::gil_scoped_acquire const acquire;
  auto* const held = new Container(std::move(values));
  nb::capsule const owner(held, [](void* p) noexcept { delete static_cast<Container*>(p); });
  return {held->data(), {std::span(*held).size_bytes()}, owner};
}

//! Calls write(std::ostream&), and returns its output as a NumPy array. Reserves `expected` bytes.
numpy_bytes written(std::size_t expected, auto const& write) {
  std::string bytes;
  bytes.reserve(expected);  // Growing the string later would briefly hold its content twice.
  appending_buffer buffer(bytes);
  std::ostream out(&buffer);
  write(out);
  return array_of(std::move(bytes));
}

using host_all_to_all =
    std::function<host_bytes(numpy_bytes sent, counts const& send, counts const& receive)>;

//! Builds a process_group for messages in host memory from a blocking all-to-all that Python
//! supplies. It therefore works with any backend of torch.
process_group host_group(int rank, int size, host_all_to_all const& all_to_all) {
  auto const total = [](counts const& sizes) {
    return static_cast<std::size_t>(std::reduce(sizes.begin(), sizes.end()));
  };
  auto const exchange = [=](address send, counts const& sent, address recv,
                            counts const& received) {
    auto const* const first = reinterpret_cast<char const*>(send);
    // Python gets a copy, since a failed collective may outlive the caller's buffer.
    auto const arrived =
        all_to_all(array_of(std::string(first, first + total(sent))), sent, received);
    detail::expect(arrived.size() == total(received), "all_to_all", "the result has another size");
    std::ranges::copy(span_of(arrived), reinterpret_cast<std::byte*>(recv));
    return waiter();
  };
  auto const all_gather = [=](address send, address recv, counts const& sizes) {
    counts const sent(sizes.size(), sizes[static_cast<std::size_t>(rank)]);
    std::string copies;
    for (auto const count : sent)
      copies.append(reinterpret_cast<char const*>(send), static_cast<std::size_t>(count));
    return exchange(reinterpret_cast<address>(copies.data()), sent, recv, sizes);
  };
  return {rank, size, nullptr, all_gather, exchange};
}

//! Returns a record's header as a dict. The entry "sections" maps each section's name to its offset
//! and size in bytes.
nb::dict header_of(record const& saved) {
  nb::dict fields, sections;
  auto const& header = saved.header();
  fields["rank"] = header.rank;
  fields["ranks"] = header.ranks;
  fields["lag"] = header.lag;
  fields["steps"] = header.step;
  fields["skipped"] = header.skipped;
  fields["rule"] = header.rule;
  fields["names"] = header.names;
  fields["lengths"] = header.lengths;
  fields["boundaries"] = header.boundaries;
  fields["beta1"] = header.beta1;
  // Decode the names leniently, because a corrupt name may not be valid UTF-8.
  for (auto const& [name, offset, size] : saved.sections()) {
    auto const text = nb::bytes(name.data(), name.size()).attr("decode")("utf-8", "replace");
    sections[text] = nb::make_tuple(offset, size);
  }
  fields["sections"] = sections;
  return fields;
}

std::vector<std::uint64_t> hash_blocks(host_bytes const& bytes, std::size_t block) {
  detail::expect(block > 0, "hash_blocks", "a block needs a byte");
  std::vector<std::uint64_t> hashes;
  for (auto left = span_of(bytes); !left.empty();) {
    auto const next = left.first(left.size() < block ? left.size() : block);
    detail::xxh64 hash;
    hash.add(next);
    hashes.push_back(hash.value());
    left = left.subspan(next.size());
  }
  return hashes;
}

//! Returns the most bytes by which the record can grow if it also stores a delayed step's pending
//! weight update.
std::size_t room_for_flight(record const& saved) {
  auto const bytes = [&](std::string_view name) {
    return 2 * sizeof(std::uint64_t) + name.size() + saved.shard_length() * sizeof(std::uint32_t);
  };
  auto room = bytes(std::ranges::max(detail::stored_flight::section_names, {}, bytes));
  for (auto const& section : saved.sections()) {
    if (detail::stored_flight::kind_of(section.name) != detail::stored_flight::none)
      room -= bytes(section.name);
  }
  return room;
}

//! Returns this rank's shard of the residual averaged over `nodes`. Collective, except before the
//! first step, when it returns zeros. That happens when dcp.load asks for a state dict to fill.
numpy_bytes mean_shard(record& own, process_group const& nodes, std::size_t round_bytes) {
  if (own.header().step + own.header().skipped == 0)
    return array_of(std::vector<float>(own.shard_length()));
  group_communicator<host_context> comm(nodes);
  return array_of(detail::residual_mean("state_dict", host_context{}, comm, own.geometry(),
                                        own.view().sections.at(0), round_bytes));
}

//! Returns the record with `mean`, the result of mean_shard(), in place of the rank's own residual.
numpy_bytes with_mean(record& own, host_bytes const& mean) {
  auto state = own.view();
  std::ranges::stable_partition(state.sections,
                                [](auto const& s) { return s.kind != detail::spread::sharded; });
  std::span const values(reinterpret_cast<float const*>(mean.data()), mean.size() / sizeof(float));
  detail::mean_state const result("state_dict", own.geometry(), std::move(state),
                                  {values.begin(), values.end()});
  auto const &residual = own.sections().at(0), &last = own.sections().back();
  return written(last.offset + last.size - residual.size + mean.size() + 1024,
                 [&](std::ostream& out) { result.save("state_dict", out); });
}

//! Returns the record with other `names` for its tensors.
numpy_bytes with_names(record& own, std::vector<std::string> names) {
  auto state = own.view();
  detail::expect(names.size() == state.header.names.size(), "regroup",
                 "the copies have different numbers of tensors");
  state.header.names = std::move(names);
  return written(0, [&](std::ostream& out) {
    detail::save_checkpoint("regroup", out, state.header, state.sections);
  });
}

//! Reads a saved state with load_ranges(). If it was saved after a failed step, `reached` gives the
//! counts of taken and skipped steps to continue from, and `lost` lists old ranks without a record.
loaded_state read_ranges(optimizer& core, address stream, detail::tensor_map const& map, int first,
                         record_opener const& open, std::vector<int> const& lost,
                         std::optional<std::pair<std::int64_t, std::int64_t>> reached) {
  auto const source = [&](detail::checkpoint_loader& loader) {
    loader.set_map(map);
    loader.set_lost(lost);
    if (reached) loader.set_interrupted();
    load_ranges(loader, map.from, first, open);
    if (reached) loader.set_progress(reached->first, reached->second);
  };
  return core.read_from(source, stream);
}

//! Reads a saved state of which each rank holds one record. Collective: see load_from_peers().
loaded_state read_from_peers(optimizer& core, address stream, detail::tensor_map const& map,
                             record& own, process_group const& peers, std::size_t round_bytes) {
  auto const source = [&](detail::checkpoint_loader& loader) {
    group_communicator<host_context> comm(peers);
    loader.set_map(map);
    load_from_peers(loader, map.from, own, comm, round_bytes);
  };
  return core.read_from(source, stream);
}

}  // namespace

void bind_resharding(nb::module_& m) {
  nb::call_guard<nb::gil_scoped_release> const without_gil;
  nb::keep_alive<0, 1> const keeps_optimizer;
  m.attr("MOST_STEPS_APART") = detail::most_steps_apart;
  m.def("hash_blocks", hash_blocks, "bytes"_a, "block"_a, without_gil);
  m.def("host_group", host_group, "rank"_a, "size"_a, "all_to_all"_a);

  nb::class_<record>(m, "Record")
      .def(nb::init<record::range_reader, std::size_t, std::size_t, bool, std::string>(), "read"_a,
           "size"_a, "block"_a = 1 << 16, "is_verified"_a = false, "key"_a = "")
      .def("header", header_of)
      .def("has_mean", [](record const& r) { return r.header().flags.mean_residual; })
      .def("shard_length", &record::shard_length)
      .def("verify", &record::verify, without_gil)
      .def("room_for_flight", room_for_flight)
      .def("mean_shard", mean_shard, "nodes"_a, "round_bytes"_a, without_gil)
      .def("with_mean", with_mean, "mean"_a, without_gil)
      .def("with_names", with_names, "names"_a, without_gil);

  nb::class_<placed_vector>(m, "PlacedVector")
      .def(nb::init<counts, counts, counts, int>(), "begins"_a, "lengths"_a, "boundaries"_a,
           "ranks"_a);
  nb::class_<transposed_tensor>(m, "TransposedTensor")
      .def(nb::init<std::int64_t, std::int64_t, decltype(transposed_tensor::dimensions)>(),
           "begin"_a, "end"_a, "dimensions"_a);
  nb::class_<detail::tensor_map>(m, "TensorMap")
      .def(nb::new_(&map_tensors), "old"_a, "own"_a, "rank"_a, "transposed"_a, "selected"_a);
  m.def("read_ranges", read_ranges, "core"_a, "stream"_a, "map"_a, "first"_a, "open"_a, "lost"_a,
        "reached"_a.none(), keeps_optimizer, without_gil);
  m.def("read_from_peers", read_from_peers, "core"_a, "stream"_a, "map"_a, "own"_a, "peers"_a,
        "round_bytes"_a, keeps_optimizer, without_gil);
}

}  // namespace scape::pytorch
