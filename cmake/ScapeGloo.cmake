# SPDX-License-Identifier: Apache-2.0
# scape::gloo: the headers that need Gloo. Part of this project's build with SCAPE_GLOO, and of its
# package's component gloo. It uses the target `gloo` if the project has one, and otherwise an
# installation, which Gloo_ROOT may name. OpenSSL is loaded at run time, so the build needs none.
if(NOT TARGET scape::gloo AND CMAKE_SYSTEM_NAME STREQUAL Linux)
  if(NOT TARGET gloo)
    find_package(Gloo CONFIG QUIET)
  endif()
  if(TARGET gloo)
    add_library(scape::gloo INTERFACE IMPORTED GLOBAL)
    target_link_libraries(scape::gloo INTERFACE scape::scape gloo ${CMAKE_DL_LIBS})
  endif()
endif()
