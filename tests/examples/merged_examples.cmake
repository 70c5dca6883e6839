# SPDX-License-Identifier: Apache-2.0
# Compiles the small examples into tests_core, each in a namespace of its own.
# ../merged_programs.cmake explains why.
target_link_libraries(tests_core PRIVATE matrix_steps)
foreach(tutorial IN LISTS tutorials)
  get_target_property(folder ${tutorial} SOURCE_DIR)
  get_target_property(source ${tutorial} SOURCES)
  target_include_directories(tests_core PRIVATE ${folder})
  # The example's headers come first, so that they stay outside its namespace.
  file(STRINGS ${folder}/${source} includes REGEX "^#include")
  list(JOIN includes "\n" includes)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${folder}/${source})
  scape_merge_code(tests_core merged_${tutorial}
    "${includes}\nnamespace merged_${tutorial} {\n#include \"${folder}/${source}\"\n}\n")
  scape_add_merged_test(tests_core ${tutorial} merged_${tutorial}::main)
endforeach()
