# SPDX-License-Identifier: Apache-2.0
add_executable(bench_restart restart.cpp)
target_link_libraries(bench_restart PRIVATE scape_development)
