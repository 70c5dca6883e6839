// SPDX-License-Identifier: Apache-2.0
#pragma once

//! @file
//! Where the cases in cases/ run, by the kind of program: on CONTEXTS, what one rank does alone; on
//! COMMUNICATORS, what ranks do together. ALL_ has a pool of threads, or a rank without
//! peers, too.

#if defined(SCAPE_TEST_MPI)
#include "mpi_backend.hpp"
#define COMMUNICATORS mpi_backend
#define ALL_COMMUNICATORS COMMUNICATORS
#elif defined(SCAPE_TEST_GLOO)
#include "gloo_backend.hpp"
#define COMMUNICATORS gloo_backend
#define ALL_COMMUNICATORS COMMUNICATORS
#elif defined(SCAPE_TEST_NCCL)
#include "nccl_backend.cuh"
#define COMMUNICATORS nccl_backend
#define ALL_COMMUNICATORS COMMUNICATORS
#elif defined(__CUDACC__)
#include "cuda_backend.cuh"
#define CONTEXTS cuda_backend
#define ALL_CONTEXTS CONTEXTS
#else
#include "self_backend.hpp"
#include "thread_backend.hpp"
#define CONTEXTS host_backend
#define ALL_CONTEXTS host_backend, pooled_backend<3>
#define COMMUNICATORS thread_backend
#define ALL_COMMUNICATORS self_backend, thread_backend
#endif
