# SPDX-License-Identifier: Apache-2.0
"""The Conan 2 recipe of the C++ library: conan create cmake/conan -s compiler.cppstd=20"""

import re
from pathlib import Path

from conan import ConanFile
from conan.tools.build import check_min_cppstd
from conan.tools.cmake import CMake, CMakeToolchain, cmake_layout
from conan.tools.files import copy

# These are the files that the repository's CMakeLists.txt needs for an installation.
SOURCES = (
    *("CMakeLists.txt", "LICENSE", "include/*", "cmake/*.cmake", "cmake/*.in"),
    *("examples/c_interface/*", "examples/two_sites/*"),
)


class Scape(ConanFile):  # type: ignore[misc]
    name = "scape"
    description = "Sparse collectives and a sparse AdamW for data-parallel training over slow links"
    license = "Apache-2.0"
    topics = "collectives", "distributed-training", "gradient-compression", "header-only"
    package_type = "header-library"
    settings = "os", "arch", "compiler", "build_type"
    no_copy_source = True

    @property
    def _repository(self) -> Path:
        return Path(self.recipe_folder).parents[1]

    def set_version(self) -> None:
        header = (self._repository / "include/scape/version.hpp").read_text()
        self.version = ".".join(re.findall(r"#define SCAPE_VERSION_[A-Z]+ (\d+)", header))

    def export_sources(self) -> None:
        for pattern in SOURCES:
            copy(self, pattern, self._repository, self.export_sources_folder, excludes="build")

    def validate(self) -> None:
        check_min_cppstd(self, 20)

    def layout(self) -> None:
        cmake_layout(self)

    def package_id(self) -> None:
        self.info.clear()

    def generate(self) -> None:
        toolchain = CMakeToolchain(self)
        for part in "TESTS", "EXAMPLES", "BENCH":
            toolchain.cache_variables[f"SCAPE_BUILD_{part}"] = False
        toolchain.generate()

    def build(self) -> None:
        CMake(self).configure()

    def package(self) -> None:
        CMake(self).install()
        copy(self, "LICENSE", self.source_folder, Path(self.package_folder, "licenses"))

    def package_info(self) -> None:
        self.cpp_info.bindirs, self.cpp_info.libdirs = [], []
        self.cpp_info.system_libs = ["pthread"]
        # CMake gets scape's own package file, which has the backends and the C interface.
        self.cpp_info.set_property("cmake_find_mode", "none")
        self.cpp_info.builddirs = ["share/cmake/scape"]
