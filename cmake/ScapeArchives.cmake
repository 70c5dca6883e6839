# SPDX-License-Identifier: Apache-2.0
# CPack archives: scape-<version> holds an installation, scape-<version>-source the sources.
set(CPACK_GENERATOR TGZ ZIP)
set(CPACK_PACKAGE_FILE_NAME scape-${PROJECT_VERSION})  # the same for every platform
set(CPACK_VERBATIM_VARIABLES ON)
set(CMAKE_SKIP_INSTALL_ALL_DEPENDENCY ON)  # nothing that is installed needs a build

# The sources are listed, since CPack's default also takes build folders and programs' output.
install(DIRECTORY .ci bench cmake docs examples include tests
        DESTINATION . USE_SOURCE_PERMISSIONS COMPONENT sources EXCLUDE_FROM_ALL
        REGEX "/(__pycache__|\\.[a-z]+_cache|build|dist)$" EXCLUDE)
install(FILES .clang-format .clang-tidy .editorconfig .gitignore CHANGELOG.md CMakeLists.txt
              CMakePresets.json CONTRIBUTING.md LICENSE README.md
        DESTINATION . COMPONENT sources EXCLUDE_FROM_ALL)
set(CPACK_SOURCE_GENERATOR ${CPACK_GENERATOR})
set(CPACK_SOURCE_PACKAGE_FILE_NAME ${CPACK_PACKAGE_FILE_NAME}-source)
set(CPACK_SOURCE_INSTALLED_DIRECTORIES "")
set(CPACK_SOURCE_INSTALL_CMAKE_PROJECTS ${PROJECT_BINARY_DIR} scape sources /)
include(CPack)
