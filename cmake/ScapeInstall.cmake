# SPDX-License-Identifier: Apache-2.0
# The installed package, and the same package usable from the build tree.
include(CMakePackageConfigHelpers)

set(package_dir ${CMAKE_INSTALL_DATADIR}/cmake/scape)
configure_package_config_file(
  ${CMAKE_CURRENT_LIST_DIR}/scapeConfig.cmake.in ${PROJECT_BINARY_DIR}/scapeConfig.cmake
  INSTALL_DESTINATION ${package_dir})
# A request accepts any later release of its major version. The changelog has the upgrade steps.
write_basic_package_version_file(
  ${PROJECT_BINARY_DIR}/scapeConfigVersion.cmake
  COMPATIBILITY SameMajorVersion ARCH_INDEPENDENT)

install(TARGETS scape scape_core EXPORT scapeTargets)
install(EXPORT scapeTargets NAMESPACE scape:: DESTINATION ${package_dir})
install(FILES ${PROJECT_BINARY_DIR}/scapeConfig.cmake
              ${PROJECT_BINARY_DIR}/scapeConfigVersion.cmake
              ${CMAKE_CURRENT_LIST_DIR}/ScapeC.cmake
              ${CMAKE_CURRENT_LIST_DIR}/ScapeCuda.cmake
              ${CMAKE_CURRENT_LIST_DIR}/FindNCCL.cmake
              ${CMAKE_CURRENT_LIST_DIR}/ScapeGloo.cmake
              ${CMAKE_CURRENT_LIST_DIR}/ScapeMpi.cmake
        DESTINATION ${package_dir})
install(DIRECTORY ${PROJECT_SOURCE_DIR}/include/scape
        DESTINATION ${CMAKE_INSTALL_INCLUDEDIR}
        FILES_MATCHING PATTERN "*.hpp" PATTERN "*.cuh" PATTERN "scape.h" PATTERN "scape.cpp")
install(FILES ${PROJECT_SOURCE_DIR}/LICENSE DESTINATION ${CMAKE_INSTALL_DOCDIR})
install(DIRECTORY ${PROJECT_SOURCE_DIR}/examples/c_interface DESTINATION ${CMAKE_INSTALL_DOCDIR}
        FILES_MATCHING PATTERN "*.c" PATTERN "*.h")
install(DIRECTORY ${PROJECT_SOURCE_DIR}/examples/two_sites DESTINATION ${CMAKE_INSTALL_DOCDIR}
        PATTERN CMakeLists.txt EXCLUDE)

# The pkg-config file finds the headers relative to itself, so the installation can be moved.
function(scape_write_pkg_config)
  if(IS_ABSOLUTE ${CMAKE_INSTALL_DATADIR})
    set(prefix ${CMAKE_INSTALL_PREFIX})
  else()
    file(RELATIVE_PATH up /${CMAKE_INSTALL_DATADIR}/pkgconfig /)
    string(REGEX REPLACE "/$" "" prefix "\${pcfiledir}/${up}")
  endif()
  set(includedir "\${prefix}")
  cmake_path(APPEND includedir ${CMAKE_INSTALL_INCLUDEDIR})  # an absolute one replaces the prefix
  configure_file(${CMAKE_CURRENT_LIST_DIR}/scape.pc.in ${PROJECT_BINARY_DIR}/scape.pc @ONLY)
endfunction()
scape_write_pkg_config()
install(FILES ${PROJECT_BINARY_DIR}/scape.pc DESTINATION ${CMAKE_INSTALL_DATADIR}/pkgconfig)

foreach(module ScapeC ScapeCuda FindNCCL ScapeGloo ScapeMpi)
  configure_file(${CMAKE_CURRENT_LIST_DIR}/${module}.cmake ${PROJECT_BINARY_DIR} COPYONLY)
endforeach()
export(EXPORT scapeTargets NAMESPACE scape:: FILE ${PROJECT_BINARY_DIR}/scapeTargets.cmake)
