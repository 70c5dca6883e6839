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

# The unit's other two forms, which have the C interface. Only what links them builds them.
function(add_sparse_adamw backend source)
  string(TOUPPER TRAINER_${backend} macro)
  add_library(sparse_adamw_${backend} STATIC EXCLUDE_FROM_ALL ${source})
  target_compile_definitions(sparse_adamw_${backend} PUBLIC ${macro})
  target_include_directories(sparse_adamw_${backend} PUBLIC .)
  target_link_libraries(sparse_adamw_${backend} PUBLIC scape::${backend}
                        PRIVATE scape::core scape_development)
endfunction()

if(SCAPE_MPI AND CMAKE_C_COMPILER)
  add_sparse_adamw(mpi sparse_adamw.cpp)
  add_executable(c_trainer train.c)
  target_link_libraries(c_trainer PRIVATE sparse_adamw_mpi)
  if(SCAPE_BUILD_TESTS AND NOT SCAPE_TEST_ALL)
    set_target_properties(c_trainer PROPERTIES EXCLUDE_FROM_ALL ON)
  endif()
endif()
if(SCAPE_CUDA AND TARGET scape::nccl AND CMAKE_C_COMPILER)
  file(CONFIGURE OUTPUT sparse_adamw.cu CONTENT "#include \"sparse_adamw.cpp\"\n")
  add_sparse_adamw(nccl ${CMAKE_CURRENT_BINARY_DIR}/sparse_adamw.cu)
endif()
