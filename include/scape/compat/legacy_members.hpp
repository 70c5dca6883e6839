// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Forwards to compat/sparse_optimizer.hpp.

#include <scape/compat/sparse_optimizer.hpp>
