// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Forwards to update_rule.hpp.

#include <scape/update_rule.hpp>
