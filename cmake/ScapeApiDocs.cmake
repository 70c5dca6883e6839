# SPDX-License-Identifier: Apache-2.0
# The target api_docs writes the API reference to api/html in the build folder. A warning fails it.
find_package(Doxygen 1.9.2 QUIET)  # the first version that knows concepts
if(NOT DOXYGEN_FOUND)
  add_custom_target(api_docs
    COMMAND ${CMAKE_COMMAND} -E echo
            "api_docs needs Doxygen 1.9.2 or later (Debian: doxygen). Install it and run cmake again."
    COMMAND ${CMAKE_COMMAND} -E false VERBATIM)
  return()
endif()

function(scape_write_doxyfile)
  set(root ${PROJECT_SOURCE_DIR}/include/scape)
  file(GLOB_RECURSE api_headers RELATIVE ${root} CONFIGURE_DEPENDS ${root}/*.hpp ${root}/*.cuh)
  list(FILTER api_headers EXCLUDE REGEX "^detail/")
  # These also define public types, such as nccl_options. Namespace detail stays hidden.
  list(APPEND api_headers detail/comm/mpi/engine.hpp detail/comm/mpi/support.hpp
       detail/comm/nccl/options.hpp detail/comm/nccl/support.hpp
       detail/comm/threads/thread_blame.hpp detail/arithmetic/topk_key.hpp)
  list(TRANSFORM api_headers REPLACE "(.+)" "\"${root}/\\1\"")
  list(JOIN api_headers " \\\n  " api_headers)
  configure_file(${CMAKE_CURRENT_LIST_DIR}/Doxyfile.in ${PROJECT_BINARY_DIR}/Doxyfile @ONLY)
endfunction()
scape_write_doxyfile()
add_custom_target(api_docs
  COMMAND ${CMAKE_COMMAND} -E rm -rf ${PROJECT_BINARY_DIR}/api
  COMMAND Doxygen::doxygen ${PROJECT_BINARY_DIR}/Doxyfile
  COMMENT "Writing ${PROJECT_BINARY_DIR}/api/html/index.html" VERBATIM)
