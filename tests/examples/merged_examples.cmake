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

# Only the trainer's C++20 half is merged. Its checks must compile as C++17.
add_library(cpp17_trainer_entry OBJECT cpp17_trainer.cpp)
target_compile_definitions(cpp17_trainer_entry PRIVATE main=cpp17_trainer_main)
target_include_directories(cpp17_trainer_entry PRIVATE ${PROJECT_SOURCE_DIR}/examples)
target_compile_options(cpp17_trainer_entry PRIVATE ${SCAPE_WARNINGS})
set_target_properties(cpp17_trainer_entry PROPERTIES CXX_STANDARD 17)
target_link_libraries(tests_core PRIVATE cpp17_trainer_entry)
scape_merge_code(tests_core merged_cpp17_trainer
  "#include \"cpp17_trainer/sparse_adamw.cpp\"\nint cpp17_trainer_main(int, char**);\n")
scape_add_merged_test(tests_core cpp17_trainer cpp17_trainer_main merged_checkpoints)
