# SPDX-License-Identifier: Apache-2.0
# Command line, tables, charts and files, for examples and benchmarks.
scape_dependency(CLI11 CLI11::CLI11 libcli11-dev "examples and the benchmarks with reports are")
if(CLI11_FOUND)
  add_library(scape_report STATIC chart.cpp table.cpp)
  target_compile_options(scape_report PRIVATE -O0)  # compiled sooner, and they have little to do
  set_target_properties(scape_report PROPERTIES UNITY_BUILD ON)
  target_include_directories(scape_report PUBLIC ${PROJECT_SOURCE_DIR}/examples)
  target_link_libraries(scape_report PUBLIC scape_development CLI11::CLI11)
endif()
