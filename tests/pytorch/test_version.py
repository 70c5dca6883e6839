# SPDX-License-Identifier: Apache-2.0
"""The package reports the library's version."""

import re
from importlib import metadata
from pathlib import Path

import pytest
import scape


def test_version_is_that_of_the_headers():
    try:
        metadata.distribution("scape-collectives")
    except metadata.PackageNotFoundError:
        pytest.skip("the package is not installed")
    text = (Path(__file__).parents[2] / "include/scape/version.hpp").read_text()
    assert scape.__version__ == ".".join(re.findall(r"SCAPE_VERSION_[A-Z]+ (\d+)", text))
