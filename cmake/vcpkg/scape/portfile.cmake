# SPDX-License-Identifier: Apache-2.0
# An overlay port, which installs the clone that it lies in.
get_filename_component(SOURCE_PATH "${CMAKE_CURRENT_LIST_DIR}/../../.." ABSOLUTE)
set(VCPKG_BUILD_TYPE release)  # The library has only headers.

vcpkg_cmake_configure(SOURCE_PATH "${SOURCE_PATH}"
  OPTIONS -DSCAPE_BUILD_TESTS=OFF -DSCAPE_BUILD_EXAMPLES=OFF -DSCAPE_BUILD_BENCH=OFF)
vcpkg_cmake_install()
vcpkg_cmake_config_fixup(CONFIG_PATH share/cmake/scape)
# vcpkg wants a pkg-config file that has linker flags in lib.
file(MAKE_DIRECTORY "${CURRENT_PACKAGES_DIR}/lib")
file(RENAME "${CURRENT_PACKAGES_DIR}/share/pkgconfig" "${CURRENT_PACKAGES_DIR}/lib/pkgconfig")
vcpkg_fixup_pkgconfig()

file(STRINGS "${CURRENT_PACKAGES_DIR}/lib/pkgconfig/scape.pc" installed REGEX "^Version: ")
if(NOT installed STREQUAL "Version: ${VERSION}")
  message(FATAL_ERROR "vcpkg.json has version ${VERSION}, but the headers have ${installed}")
endif()

file(REMOVE_RECURSE "${CURRENT_PACKAGES_DIR}/share/doc")
file(INSTALL "${CMAKE_CURRENT_LIST_DIR}/usage" DESTINATION "${CURRENT_PACKAGES_DIR}/share/${PORT}")
vcpkg_install_copyright(FILE_LIST "${SOURCE_PATH}/LICENSE")
