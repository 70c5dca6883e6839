// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Prepares a caller's mask for the passes.

#include <scape/detail/base/backend.hpp>
#include <scape/detail/base/scratch_lease.hpp>
#include <scape/detail/mask/masked_shards.hpp>
#include <scape/workspace.hpp>

namespace scape::detail {

//! Checks the bits of `shards` and indexes them, in the context's scratch memory.
template <class Context>
[[nodiscard]] masked_shards indexed(caller who, Context const& ctx, masked_shards shards) {
  scratch_lease::expect_free(who, ctx.scratch);
  arena scratch(ctx.scratch, who);
  mask_index<Context>::check(who, ctx, shards, scratch);
  if (shards.prefix == nullptr) mask_index<Context>::build(who, ctx, shards, scratch);
  return shards;
}

}  // namespace scape::detail
