# SPDX-License-Identifier: Apache-2.0
add_library(sparse_training STATIC sparse_training.cpp)
target_include_directories(sparse_training PUBLIC ${PROJECT_SOURCE_DIR}/bench)
target_link_libraries(sparse_training PUBLIC matrix_steps scape_gpt PRIVATE scape::scape)

add_executable(basis_rotation basis_rotation.cpp sync_experiment.cpp)
target_link_libraries(basis_rotation PRIVATE scape_gpt scape::scape sparse_training)
