# SPDX-License-Identifier: Apache-2.0
# `python -m bench.features` loads these two libraries into its ranks.
add_library(features_cpp MODULE trainer.cpp)
target_link_libraries(features_cpp PRIVATE scape_development scape::gloo)

add_library(features_c MODULE trainer.c)
target_link_libraries(features_c PRIVATE scape::c_host)
target_link_libraries(scape_c_host PRIVATE scape_development)

# Hidden functions can be inlined, as in a program.
set_target_properties(features_cpp scape_c_host PROPERTIES CXX_VISIBILITY_PRESET hidden)
