# SPDX-License-Identifier: Apache-2.0
# The small examples spend most of their compile time on the same templates. A short test run
# therefore compiles them as one translation unit, each in a namespace of its own, and runs them as
# merged_<name>. With SCAPE_TEST_ALL, each is built alone.
set(headers "")
set(bodies "")
set(folders "")
foreach(tutorial IN LISTS tutorials)
  get_target_property(folder ${tutorial} SOURCE_DIR)
  get_target_property(source ${tutorial} SOURCES)
  list(APPEND folders ${folder})
  # The example's headers come first, so that they stay outside its namespace.
  file(STRINGS ${folder}/${source} includes REGEX "^#include")
  list(APPEND headers ${includes})
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${folder}/${source})
  string(APPEND bodies "namespace merged_${tutorial} {\n#include \"${folder}/${source}\"\n}\n")

  file(CONFIGURE OUTPUT merged_${tutorial}.cpp CONTENT "namespace merged_${tutorial} { int main(); }
int main() { return merged_${tutorial}::main(); }\n")
  add_executable(merged_${tutorial} ${CMAKE_CURRENT_BINARY_DIR}/merged_${tutorial}.cpp)
  target_link_libraries(merged_${tutorial} PRIVATE merged_examples)
endforeach()
set_target_properties(${tutorials} sparse_adamw PROPERTIES EXCLUDE_FROM_ALL ON)

list(JOIN headers "\n" headers)
file(CONFIGURE OUTPUT merged_examples.cpp
     CONTENT "${headers}\n${bodies}#include \"cpp17_trainer/sparse_adamw.cpp\"\n")
add_library(merged_examples STATIC ${CMAKE_CURRENT_BINARY_DIR}/merged_examples.cpp)
target_include_directories(merged_examples PRIVATE ${folders})
target_link_libraries(merged_examples PRIVATE matrix_steps scape::core)
target_compile_options(merged_examples
  PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>
  INTERFACE $<TARGET_PROPERTY:scape_development,INTERFACE_COMPILE_OPTIONS>)
