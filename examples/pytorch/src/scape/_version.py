# SPDX-License-Identifier: Apache-2.0
"""The installed release. pyproject.toml reads it from include/scape/version.hpp."""

from importlib import metadata

try:
    __version__ = metadata.version("scape-collectives")
except metadata.PackageNotFoundError:  # a source tree on the path
    __version__ = "0+unknown"
