// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Steps of make_optimizer's optimizers: on an old driver, and on registered memory.

#include <doctest/doctest.h>

#include <cstdint>
#include <stdexcept>
#include <vector>

#include <scape/hierarchy/nccl.hpp>
#include <scape/scape.cuh>

#include "nccl/nccl_probe.hpp"
#include "support/hierarchical_rig.hpp"
#include "support/nccl_backend.cuh"
#include "support/raises.hpp"

namespace scape::testing::owned_memory {

inline layout model(int ranks) { return rig_layout(1403, ranks, {.balance = 0.1}); }

inline sparse_optimizer_options options(bool registered) {
  auto result = rig_options(0.1);
  result.register_memory = registered;
  return result;
}

//! The weights after two steps, flat or hierarchical.
template <class Ranks>
std::vector<float> train(Ranks& ranks, bool registered) {
  auto const l = model(ranks.size());
  cuda_stream const stream;
  device_array<float> const weights(initial_weights(l.size())),
      gradient(rig_gradient(l, ranks.rank(), 0));
  auto opt = make_optimizer<adamw>(ranks, l, options(registered), stream.get());
  for (int t = 0; t < 2; ++t) opt.step(weights.span(), gradient.span(), {.groups = rig_groups});
  opt.synchronize();
  return weights.read();
}

// add_tests.cmake runs it, and nothing else, with an emulated driver of CUDA 12.2.
TEST_CASE("old driver: flat and hierarchical steps run") {
  int driver = 0;
  cudaDriverGetVersion(&driver);
  if (driver >= 12080) return skip_reasons::get().add("needs a driver before 12.8");
  nccl_backend::ranks(2, [](nccl_communicator& comm) {
    auto const initial = initial_weights(model(2).size());
    CHECK(train(comm, false) != initial);
    for (int const width : {1, 2}) {
      auto ranks = make_hierarchy(comm.native_handle(), width);
      CHECK(train(ranks, false) != initial);
    }
  });
}

TEST_CASE("registered memory holds all messages, changes no bit, and is released") {
  if (!has_devices(2)) return;
  for (bool const hierarchical : {false, true}) {
    CAPTURE(hierarchical);
    nccl_probe probe;
    nccl_backend::ranks(2, [&](nccl_communicator& comm) {
      auto const compare = [](auto& ranks) {
        CHECK(same_bits(train(ranks, true), train(ranks, false)));
      };
      if (!hierarchical) return compare(comm);
      auto ranks = make_hierarchy(comm.native_handle(), 1);
      compare(ranks);
    });
    CHECK(probe.registrations == 4);  // storage and scratch of two ranks
    CHECK(probe.deregistrations == 4);
    CHECK(probe.unregistered_messages == 0);
    CHECK(probe.freed_while_registered == 0);
    CHECK(probe.allocated.empty());
  }
}

TEST_CASE("a registration that cannot be honoured is refused") {
  nccl_probe probe;
  nccl_communicator comm(nccl_unique_id(), 0, 1);
  auto const registered = [&] { train(comm, true); };
  probe.version = NCCL_VERSION(2, 22, 3);
  CHECK(raises<nccl_error>(registered, {"register_memory needs NCCL 2.23 or later, found 2.22"}));
  probe.version = 0;
  probe.skips_registration = true;
  CHECK(raises<nccl_error>(registered, {"NCCL_LOCAL_REGISTER"}));
  CHECK(probe.allocated.empty());

  using optimizer = sparse_optimizer<adamw, nccl_communicator>;
  device_buffer const storage(optimizer::storage_bytes(model(1), options(true)));
  CHECK(rejects([&] { optimizer(comm, model(1), options(true), storage.bytes()); },
                {"register_memory needs make_optimizer"}));
  self_communicator self;
  CHECK(rejects([&] { detail::optimizer_buffer<self_communicator>(self, true, 8); },
                {"register_memory needs an nccl_communicator"}));
  comm.check();
}

TEST_CASE("ranks must agree on registration") {
  nccl_backend::ranks(2, [](nccl_communicator& comm) {
    CHECK(rejects([&] { train(comm, comm.rank() == 0); }, {"register_memory", "differ"}));
  });
}

TEST_CASE("failure: registered memory is released however its optimizer ends") {
  enum class end : std::uint8_t { exception, closed, aborted, aborted_by_owner };
  for (auto const how : {end::exception, end::closed, end::aborted, end::aborted_by_owner}) {
    CAPTURE(static_cast<int>(how));
    nccl_probe const probe;
    nccl_communicator owner(nccl_unique_id(), 0, 1);
    nccl_communicator_ref borrowed(owner.native_handle());
    cuda_stream const stream;
    auto const run = [&] {
      auto& comm = how == end::aborted_by_owner ? borrowed : owner;
      auto const opt = make_optimizer<adamw>(comm, model(1), options(true), stream.get());
      if (how == end::closed) owner.close();
      if (how == end::aborted_by_owner) borrowed.abort("first");
      if (how == end::aborted || how == end::aborted_by_owner) owner.abort("enough");
      throw std::runtime_error("elsewhere");
    };
    CHECK(raises<std::runtime_error>(run, {"elsewhere"}));
    CHECK(probe.deregistrations == (how == end::exception ? 2 : 0));  // never on a dead one
    CHECK(probe.allocated.empty());
  }
}

}  // namespace scape::testing::owned_memory
