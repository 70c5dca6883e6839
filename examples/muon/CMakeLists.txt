# SPDX-License-Identifier: Apache-2.0
add_executable(muon muon.cpp)
target_link_libraries(muon PRIVATE matrix_steps scape::scape)
