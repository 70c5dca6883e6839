# SPDX-License-Identifier: Apache-2.0
add_library(stage_optimizer STATIC stage_optimizer.cpp)
target_include_directories(stage_optimizer PUBLIC ${PROJECT_SOURCE_DIR}/bench)
target_link_libraries(stage_optimizer PUBLIC matrix_steps scape_gpt PRIVATE scape::scape)

add_executable(paci paci.cpp)
target_link_libraries(paci PRIVATE scape_gpt scape::scape stage_optimizer)
