// SPDX-License-Identifier: Apache-2.0

//! @file
//! The demo's saves and loads. They are much code that seldom runs, so this file is not optimized.

#include <istream>
#include <optional>
#include <scape/checkpoint.hpp>
#include <span>

#include "train_gpt/optimizer.hpp"

namespace train_gpt {

template void demo_optimizer::save(scape::checkpoint_directory&, std::span<float const>);
template std::optional<scape::loaded_checkpoint> demo_optimizer::load(scape::checkpoint_directory&,
                                                                      std::span<float>);
template void demo_optimizer::load(std::span<std::istream* const>);

}  // namespace train_gpt
