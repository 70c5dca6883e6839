// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer keeps for checkpoint_directory.

#include <memory>

namespace scape::detail {

//! A checkpoint_run (listing.hpp) for each folder, so that a new checkpoint_directory continues the
//! optimizer's run. Opaque, so that a program without checkpoints does not compile the maps.
using checkpoint_runs = std::shared_ptr<void>;

}  // namespace scape::detail
