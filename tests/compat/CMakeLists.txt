# SPDX-License-Identifier: Apache-2.0
# Programs written against each release, and what was restored of the first.
foreach(folder c2d1980 ea9d5b1 90aeb4c restored)
  if(EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/${folder}/CMakeLists.txt)
    add_subdirectory(${folder})
  endif()
endforeach()
