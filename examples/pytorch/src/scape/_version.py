# SPDX-License-Identifier: Apache-2.0
"""The installed release. pyproject.toml reads it from include/scape/version.hpp."""

import warnings
from importlib import metadata


def _installed_version() -> str:
    try:
        own = metadata.distribution("scape-collectives")
    except metadata.PackageNotFoundError:  # a source tree on the path
        return "0+unknown"
    # pip lets two distributions write the same files, and removes them with either one.
    for other in metadata.distributions(name="scape", path=[str(own.locate_file(""))]):
        warnings.warn(
            f"scape: the distributions scape {other.version} and scape-collectives {own.version} "
            "both install the package scape, so their files are mixed; run `pip uninstall scape "
            "scape-collectives`, and install scape-collectives again",
            stacklevel=1,
        )
    return own.version


__version__ = _installed_version()
