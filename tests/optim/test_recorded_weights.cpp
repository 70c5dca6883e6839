// SPDX-License-Identifier: Apache-2.0
#include "cases/recorded_weights.hpp"
