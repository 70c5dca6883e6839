// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Deprecated: see docs/upgrading.md.

#include <scape/compat/dense_optimizer.hpp>
