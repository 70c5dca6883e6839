# SPDX-License-Identifier: Apache-2.0
"""The package reports the library's version."""

import re
import runpy
import warnings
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


def install(folder: Path, name: str, version: str) -> None:
    record = folder / f"{name.replace('-', '_')}-{version}.dist-info"
    record.mkdir(parents=True)
    (record / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")


def test_another_distribution_with_the_same_files_is_named(tmp_path, monkeypatch):
    install(tmp_path / "own", "scape-collectives", "7.1")
    install(tmp_path / "shadowed", "scape", "0.7.0")
    for folder in "shadowed", "own":
        monkeypatch.syspath_prepend(tmp_path / folder)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert runpy.run_path(scape._version.__file__)["__version__"] == "7.1"

    install(tmp_path / "mixed", "scape-collectives", "7.2")
    install(tmp_path / "mixed", "scape", "0.8.0")
    monkeypatch.syspath_prepend(tmp_path / "mixed")
    with pytest.warns(UserWarning, match="scape 0.8.0 and scape-collectives 7.2 .*pip uninstall"):
        assert runpy.run_path(scape._version.__file__)["__version__"] == "7.2"
