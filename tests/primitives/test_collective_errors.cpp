// SPDX-License-Identifier: Apache-2.0
//! @file
//! Misuse of the collectives over threads.

#include "cases/collective_errors.hpp"
