# SPDX-License-Identifier: Apache-2.0
# PRIVATE keeps scape's C++20 requirement from the targets that link this library.
add_library(sparse_adamw STATIC sparse_adamw.cpp)
target_link_libraries(sparse_adamw PRIVATE scape::core)

add_executable(cpp17_trainer train.cpp)
target_link_libraries(cpp17_trainer PRIVATE sparse_adamw)
set_target_properties(cpp17_trainer PROPERTIES CXX_STANDARD 17)

# This repository's warnings and sanitizers; your project does not need these lines.
target_link_libraries(sparse_adamw PRIVATE scape_development)
target_compile_options(sparse_adamw INTERFACE
  $<TARGET_PROPERTY:scape_development,INTERFACE_COMPILE_OPTIONS>)
