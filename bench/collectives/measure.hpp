// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Runs, times and verifies one case, for every communicator. A Backend is one rank's access to
//!
//!     comm                                    the communicator
//!     buffer, context(scratch), copy(...)     its kind of memory, as in host_memory below
//!     reduce_scatter, all_reduce, all_gather  the native dense calls, each taking (send, recv)

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <type_traits>
#include <vector>

#include <scape/lagged_mask_allgather.hpp>
#include <scape/sparse_all_gather.hpp>
#include <scape/sparse_all_reduce.hpp>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/synchronize.hpp>
#include <scape/workspace.hpp>

#include "collectives/problem.hpp"
#include "collectives/sweep.hpp"
#include "support/counting_communicator.hpp"

namespace scape::bench {

struct host_memory {
  using buffer = host_buffer;
  static host_context context(std::span<std::byte> scratch) { return {scratch}; }
  //! Between a buffer and the host, in either direction; complete when it returns.
  static void copy(void* to, void const* from, std::size_t bytes) { std::memcpy(to, from, bytes); }
};

//! One rank of one case. `Control` is a host communicator of the same ranks, for barriers and
//! results.
template <class Backend, communicator Control>
class rank_run {
 public:
  rank_run(Backend& backend, Control& control, bench_case const& c)
      : backend_(backend), control_(control), comm_(backend.comm), p_(c, control.rank()) {}

  //! Collective. Returns the result of all ranks.
  measurement measure() && {
    if (p_.kind == collective::mask_all_gather) {
      gather_masks();
    } else if (p_.kind == collective::all_gather) {
      gather_values();
    } else {
      reduce();
    }
    return combined();
  }

 private:
  using counted =
      testing::counting_communicator<std::remove_reference_t<decltype(Backend::comm)>, true>;
  using context = typename counted::context_type;
  static constexpr int warm_up_calls = 1;

  void reduce() {
    bool const all = p_.kind == collective::all_reduce;
    auto const expected = p_.packed_sums();
    auto const terms = upload(p_.vector_of([&](auto i) { return p_.term(i); }));
    auto const sums = zeros<float>(std::ssize(expected));
    auto const sparse = [&](auto... feedback) {
      auto const mask = upload(p_.mask);
      auto const scratch =
          all ? sparse_all_reduce_bytes<context>(p_.layout, p_.plan, p_.format)
              : sparse_reduce_scatter_bytes<context>(p_.layout, p_.plan, p_.format);
      time(scratch, sums, expected, [&](context const& ctx) {
        if (all) {
          sparse_all_reduce(ctx, comm_, p_.layout, p_.plan, mask, terms, feedback..., sums,
                            p_.format);
        } else {
          sparse_reduce_scatter(ctx, comm_, p_.layout, p_.plan, mask, terms, feedback..., sums,
                                p_.format);
        }
      });
    };
    if (p_.how == method::dense) {
      time(0, sums, expected, [&](context const&) {
        all ? backend_.all_reduce(terms, sums) : backend_.reduce_scatter(terms, sums);
      });
    } else if (p_.how == method::sparse) {
      sparse();
    } else {
      auto const residual = zeros<float>(p_.elements);
      sparse(residual, 1.0F);
      auto const calls = static_cast<float>(p_.calls) + warm_up_calls;
      verify(residual,
             p_.vector_of([&](auto i) { return p_.selected(i) ? 0 : calls * p_.term(i); }));
    }
  }

  void gather_values() {
    auto const expected = p_.vector_of([&](auto i) { return p_.selected(i) ? p_.sum(i) : 0; });
    if (p_.how == method::dense) return gather_dense(p_.packed_sums(), expected);
    auto const mask = upload(p_.mask);
    auto const values = upload(p_.packed_sums());
    auto const vector = zeros<float>(p_.elements);
    auto const scratch = sparse_all_gather_bytes<context>(p_.layout, p_.plan, p_.format);
    time(scratch, vector, expected, [&](context const& ctx) {
      sparse_all_gather(ctx, comm_, p_.layout, p_.plan, mask, values, vector, p_.format,
                        gather_mode::assign);
    });
  }

  void gather_masks() {
    if (p_.how == method::dense) return gather_dense(p_.own_mask(), p_.mask);
    using ring = lagged_mask_allgather<counted>;
    constexpr int lag = 0;  // nothing overlaps with the transfer, so all of its time shows
    ring masks(p_.layout, p_.rank, lag, zeros<mask_word>(ring::storage_words(p_.layout, lag)));
    write(masks.local(0), p_.own_mask());
    std::int64_t step = 0;
    time(ring::scratch_bytes(p_.layout), masks.global(0), p_.mask, [&](context const& ctx) {
      masks.start(ctx, comm_, step, p_.plan);
      masks.wait(ctx, step++);
    });
  }

  template <class T>
  void gather_dense(std::vector<T> const& own, std::vector<T> const& expected) {
    auto const send = upload(own);
    auto const recv = zeros<T>(std::ssize(expected));
    time(0, recv, expected, [&](context const&) {
      backend_.all_gather(std::as_bytes(send), std::as_writable_bytes(recv));
    });
  }

  //! Times consecutive calls, which must leave `expected` in `output`.
  template <class T, class Call>
  void time(std::size_t scratch, std::span<T> output, std::vector<T> const& expected,
            Call const& call) {
    own_.scratch_bytes = static_cast<std::int64_t>(scratch);
    auto const ctx = backend_.context(zeros<std::byte>(own_.scratch_bytes));
    auto const seconds_of = [&](int calls) {
      barrier();  // also keeps cudaMalloc and cudaFree, which can block, apart from collectives
      auto const start = std::chrono::steady_clock::now();
      for (int i = 0; i < calls; ++i) call(ctx);
      synchronize(ctx, comm_);
      std::chrono::duration<double> const elapsed = std::chrono::steady_clock::now() - start;
      barrier();
      return elapsed.count();
    };
    seconds_of(warm_up_calls);
    write(output, std::vector<T>(output.size()));
    comm_.gathers = comm_.exchanges = {};
    own_.seconds = seconds_of(p_.calls) / p_.calls;
    own_.wire_bytes = (comm_.gathers.bytes + comm_.exchanges.bytes) / p_.calls;
    verify(output, expected);
  }

  template <class T>
  void verify(std::span<T> output, std::vector<T> const& expected) {
    std::vector<T> found(output.size());
    if (!found.empty()) backend_.copy(found.data(), output.data(), output.size_bytes());
    for (std::size_t i = 0; i < found.size(); ++i) own_.wrong += found[i] != expected[i];
  }

  measurement combined() {
    std::vector<measurement> each(static_cast<std::size_t>(p_.ranks));
    std::vector<std::int64_t> const counts(each.size(), sizeof(measurement));
    auto const send = std::as_bytes(std::span(&own_, 1));
    control_.all_gather({}, send, std::as_writable_bytes(std::span(each)), counts).wait({});
    measurement all;
    for (auto const& m : each) {
      all.seconds = std::max(all.seconds, m.seconds);
      all.wire_bytes = std::max(all.wire_bytes, m.wire_bytes);
      all.scratch_bytes = std::max(all.scratch_bytes, m.scratch_bytes);
      all.wrong += m.wrong;
    }
    return all;
  }
  void barrier() { combined(); }

  template <class T>
  std::span<T> zeros(std::int64_t count) {
    auto const size = static_cast<std::size_t>(count);
    return {reinterpret_cast<T*>(buffers_.emplace_back(size * sizeof(T)).bytes().data()), size};
  }
  template <class T>
  void write(std::span<T> to, std::vector<T> const& from) {
    if (!to.empty()) backend_.copy(to.data(), from.data(), to.size_bytes());
  }
  template <class T>
  std::span<T const> upload(std::vector<T> const& values) {
    auto const copy = zeros<T>(std::ssize(values));
    write(copy, values);
    return copy;
  }

  Backend& backend_;
  Control& control_;
  counted comm_;
  problem p_;
  std::vector<typename Backend::buffer> buffers_;
  measurement own_;
};

}  // namespace scape::bench
