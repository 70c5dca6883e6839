// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! What an optimizer needs to save and load its state through streams.

#include <scape/detail/checkpoint/format.hpp>
#include <scape/detail/checkpoint/loader.hpp>
#include <scape/detail/checkpoint/master_weights.hpp>
#include <scape/detail/checkpoint/run.hpp>
