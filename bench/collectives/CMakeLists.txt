# SPDX-License-Identifier: Apache-2.0
# One program per communicator. ../primitives/cuda builds NCCL's, with the other GPU programs.
add_library(collectives_sweep STATIC sweep.cpp)
target_link_libraries(collectives_sweep PUBLIC scape_development
                                        PRIVATE benchmark::benchmark)
target_include_directories(collectives_sweep PUBLIC .. ${PROJECT_SOURCE_DIR}/tests)

add_executable(collectives_threads threads.cpp)
target_link_libraries(collectives_threads PRIVATE collectives_sweep)
if(SCAPE_MPI)
  add_executable(collectives_mpi mpi.cpp)
  target_link_libraries(collectives_mpi PRIVATE collectives_sweep scape::mpi)
endif()
if(SCAPE_GLOO)
  add_executable(collectives_gloo gloo.cpp)
  target_link_libraries(collectives_gloo PRIVATE collectives_sweep scape::gloo)
endif()
