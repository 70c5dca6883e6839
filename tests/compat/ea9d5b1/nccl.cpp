// SPDX-License-Identifier: Apache-2.0
// NCCL calls written against release 0.2b. It is frozen, and only compiled.
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>

#include <scape/comm/nccl.hpp>

static_assert(scape::cuda_communicator<scape::nccl_communicator_ref>);

ncclResult_t all_to_all(ncclComm_t trainers, std::span<std::int64_t const> counts,
                        std::size_t bytes) {
  scape::nccl_communicator_ref ref(trainers, {.deadline = std::chrono::seconds(5)});
  scape::nccl_communicator& comm = ref;
  scape::device_buffer const send(bytes), recv(bytes);
  scape::cuda_stream const stream;
  scape::cuda_context const ctx(stream.get(), {});
  try {
    scape::nccl_group group;
    scape::nccl_handle handle = comm.exchange(ctx, send.bytes(), counts, recv.bytes(), counts);
    group.end();
    handle.wait(ctx);
    comm.synchronize(ctx);
  } catch (scape::library_error<ncclResult_t> const& e) {
    scape::nccl_error const& same = e;
    return same.code();
  }
  comm.close();
  return ncclSuccess;
}
