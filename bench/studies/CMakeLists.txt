# SPDX-License-Identifier: Apache-2.0
# The loss of the matrix optimizers under sparse sync. examples/CMakeLists.txt adds this folder.
add_library(sparse_training STATIC basis_rotation/sparse_training.cpp)
target_include_directories(sparse_training PUBLIC ${PROJECT_SOURCE_DIR}/bench)
target_link_libraries(sparse_training PUBLIC matrix_steps scape_gpt PRIVATE scape::scape)

add_executable(basis_rotation basis_rotation/main.cpp basis_rotation/sync_experiment.cpp)
target_link_libraries(basis_rotation PRIVATE scape_gpt scape::scape sparse_training)
set_target_properties(basis_rotation PROPERTIES  # the manual runs it from this folder
  RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/examples/basis_rotation)
