# SPDX-License-Identifier: Apache-2.0
if(SCAPE_MPI)
  add_executable(network main.cpp measure.cpp report.cpp results.cpp)
  target_include_directories(network PRIVATE ../..)
  target_link_libraries(network PRIVATE scape_report scape::scape scape::mpi)
endif()
