// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Everything that needs only a C++20 compiler and threads. On Unix, checkpoint.hpp too.

#include <scape/comm/self.hpp>
#include <scape/comm/threads.hpp>
#include <scape/concepts.hpp>
#include <scape/config.hpp>
#include <scape/context/host.hpp>
#include <scape/direction_damping.hpp>
#include <scape/error.hpp>
#include <scape/float16.hpp>
#include <scape/gather.hpp>
#include <scape/global_mask.hpp>
#include <scape/hierarchy/threads.hpp>
#include <scape/lagged_mask_allgather.hpp>
#include <scape/layout.hpp>
#include <scape/limits.hpp>
#include <scape/optim/adams.hpp>
#include <scape/optim/adamw.hpp>
#include <scape/optim/hierarchical_optimizer.hpp>
#include <scape/optim/make_optimizer.hpp>
#include <scape/optim/options.hpp>
#include <scape/optim/published_adams.hpp>
#include <scape/optim/recipe.hpp>
#include <scape/optim/sparse_optimizer.hpp>
#include <scape/packed_bitmask.hpp>
#include <scape/partitioned_topk_mask.hpp>
#include <scape/pipeline/refresh_intervals.hpp>
#include <scape/pipeline/stage_schedule.hpp>
#include <scape/regroup.hpp>
#include <scape/single_buffer_moment_rebuild.hpp>
#include <scape/sparse_all_gather.hpp>
#include <scape/sparse_all_reduce.hpp>
#include <scape/sparse_reduce_scatter.hpp>
#include <scape/step_buffers.hpp>
#include <scape/synchronize.hpp>
#include <scape/tensor_boundaries.hpp>
#include <scape/update_rule.hpp>
#include <scape/version.hpp>
#include <scape/wire.hpp>
#include <scape/workspace.hpp>

#if defined(__unix__) || defined(__APPLE__)
#include <scape/checkpoint.hpp>
#endif
