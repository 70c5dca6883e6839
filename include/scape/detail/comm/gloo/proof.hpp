// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Random tokens, and proofs of a shared secret by OpenSSL's HMAC.
//!
//! OpenSSL's libcrypto is loaded at the first proof, and not linked. So a program needs neither its
//! headers nor a linker flag, and a job without a secret does not need it at all.

#include <dlfcn.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <span>
#include <string>
#include <string_view>
#include <system_error>

#include <scape/error.hpp>

namespace scape::detail {

using random_token = std::array<std::byte, 16>;
using secret_proof = std::array<std::byte, 32>;

//! Returns bytes that nobody can guess.
[[nodiscard]] inline random_token new_token(caller who) {
  random_token token = {};
  if (getentropy(token.data(), token.size()) == 0) return token;
  throw resource_error(std::string(who.operation),
                       "getentropy has failed: " + std::generic_category().message(errno), who.rank,
                       who.size);
}

//! Returns the HMAC-SHA256 of `message`, or zeros if `secret` is empty. Throws resource_error if
//! OpenSSL is not installed.
[[nodiscard]] inline secret_proof prove(caller who, std::string_view secret,
                                        std::span<std::byte const> message) {
  secret_proof proof = {};
  if (secret.empty()) return proof;
  // Both functions are part of all these versions, with the same signatures.
  static void* const library = []() -> void* {
    for (auto const* name : {"libcrypto.so.3", "libcrypto.so.4", "libcrypto.so.1.1"}) {
      if (auto* const found = dlopen(name, RTLD_NOW)) return found;
    }
    return nullptr;
  }();
  auto const symbol = [](char const* name) {
    return library == nullptr ? nullptr : dlsym(library, name);
  };
  using hmac_function = void*(void const* hash, void const* key, int key_bytes, void const* data,
                              std::size_t bytes, void* out, unsigned* out_bytes);
  auto* const hmac = reinterpret_cast<hmac_function*>(symbol("HMAC"));
  auto* const sha256 = reinterpret_cast<void const* (*)()>(symbol("EVP_sha256"));
  if (hmac != nullptr && sha256 != nullptr &&
      hmac(sha256(), secret.data(), static_cast<int>(secret.size()), message.data(), message.size(),
           proof.data(), nullptr) != nullptr)
    return proof;
  throw resource_error(std::string(who.operation),
                       "proving the job's secret needs OpenSSL's libcrypto (Debian: libssl3)",
                       who.rank, who.size);
}

}  // namespace scape::detail
