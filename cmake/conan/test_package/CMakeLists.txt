# SPDX-License-Identifier: Apache-2.0
# Trains with an installed scape. The test of the vcpkg port builds this project too.
cmake_minimum_required(VERSION 4.4)
project(test_package LANGUAGES CXX)

# The components show that the package has scape's own CMake files.
find_package(scape REQUIRED CONFIG COMPONENTS c_host)
add_executable(train ../../../examples/quickstart/quickstart.cpp)
target_link_libraries(train PRIVATE scape::scape)

enable_testing()
add_test(NAME train COMMAND train)
# The loss begins at 0.17.
set_tests_properties(train PROPERTIES PASS_REGULAR_EXPRESSION "step +400 +loss 0\\.00")
