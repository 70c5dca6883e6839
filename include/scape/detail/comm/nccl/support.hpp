// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! NCCL's errors and versions, and small tools for devices and streams.

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <string>

#include <scape/context/cuda.hpp>
#include <scape/error.hpp>

static_assert(NCCL_VERSION_CODE >= NCCL_VERSION(2, 19, 0), "scape needs NCCL 2.19 or later");

namespace scape {

using nccl_error = library_error<ncclResult_t>;

namespace detail {

//! Throws unless the call succeeded or goes on in the background: peer_error if a peer is gone,
//! otherwise nccl_error, with NCCL's last message.
inline void check_nccl(ncclResult_t code, caller who, ncclComm_t comm = nullptr) {
  if (code == ncclSuccess || code == ncclInProgress) return;
  std::string text = ncclGetErrorString(code);
  if (std::string const last = ncclGetLastError(comm); !last.empty()) text += ": " + last;
  if (code != ncclRemoteError) throw nccl_error(who, code, text);
  throw peer_error(std::string(who.operation), text, -1, who.rank, who.size);
}

//! Older versions keep one background job per thread, and their non-blocking mode can hang.
inline constexpr int nccl_nonblocking_version = NCCL_VERSION(2, 27, 0);

//! The version of the loaded library, which may differ from the header's.
inline int nccl_version() {
  int version = 0;
  check_nccl(ncclGetVersion(&version), "ncclGetVersion");
  return version;
}

//! Throws nccl_error "<what> needs NCCL 2.x or later, found 2.y" if the library is older.
inline void expect_nccl_version(caller who, int least, std::string const& what) {
  auto const found = nccl_version();
  if (found >= least) return;
  bool const same_minor = found / 100 == least / 100;
  auto const text = [&](int version) {
    return "2." + std::to_string(version / 100 % 100) +
           (same_minor ? "." + std::to_string(version % 100) : "");
  };
  throw nccl_error(who, ncclInvalidUsage,
                   what + " needs NCCL " + text(least) + " or later, found " + text(found));
}

//! ncclSuccess, ncclInProgress, or the communicator's error.
inline ncclResult_t async_state(ncclComm_t comm) noexcept {
  auto state = ncclInternalError;
  auto const code = ncclCommGetAsyncError(comm, &state);
  return code == ncclSuccess ? state : code;
}

//! Makes a device the current one for a while.
class device_scope {
 public:
  explicit device_scope(caller who, int device) {
    check_cuda(cudaGetDevice(&previous_), who, "cudaGetDevice");
    check_cuda(cudaSetDevice(device), who, "cudaSetDevice");
  }
  device_scope(device_scope const&) = delete;
  device_scope& operator=(device_scope const&) = delete;
  ~device_scope() { cudaSetDevice(previous_); }

 private:
  int previous_ = 0;
};

//! While it exists, this thread's calls spoil no graph capture of streams that they do not use.
class relaxed_capture {
 public:
  relaxed_capture() noexcept { cudaThreadExchangeStreamCaptureMode(&mode_); }
  relaxed_capture(relaxed_capture const&) = delete;
  relaxed_capture& operator=(relaxed_capture const&) = delete;
  ~relaxed_capture() { cudaThreadExchangeStreamCaptureMode(&mode_); }

 private:
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

//! cudaStreamQuery or cudaEventQuery that spoils no capture of another stream and leaves no "not
//! ready" behind for cudaGetLastError.
template <class Work>
cudaError_t state_of(cudaError_t (*query)(Work), Work work) noexcept {
  relaxed_capture const relaxed;
  auto const code = query(work);
  if (code == cudaErrorNotReady) static_cast<void>(cudaGetLastError());
  return code;
}

}  // namespace detail
}  // namespace scape
