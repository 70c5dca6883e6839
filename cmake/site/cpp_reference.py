# SPDX-License-Identifier: Apache-2.0
"""MkDocs hooks that add the output of the CMake target api_docs to the site and to its search."""

from __future__ import annotations

import html
import json
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

DOXYGEN = Path(__file__).resolve().parents[2] / "build/docs/api"
FOLDER = "api/cpp"
LINK_HOME = b'<p style="margin: 8px"><a href="../../index.html">&larr; Back to the manual</a></p>'


def on_files(files: Files, config: MkDocsConfig) -> None:
    for path in DOXYGEN.glob("html/**/*.*"):
        uri = f"{FOLDER}/{path.relative_to(DOXYGEN / 'html')}"
        content = path.read_bytes().replace(b'<div id="top">', b'<div id="top">' + LINK_HOME)
        files.append(File.generated(config, uri, content=content))


def symbols() -> Iterator[tuple[str, str, str]]:
    """Yields the qualified name, kind and address of everything in Doxygen's tag file."""
    for scope in ElementTree.parse(DOXYGEN / "scape.tag").getroot():
        name, kind = scope.findtext("name", ""), scope.attrib["kind"]
        if kind not in ("class", "concept", "namespace", "struct"):
            continue
        yield name, kind, scope.findtext("filename", "")
        for member in scope.iter("member"):
            own_name = member.findtext("name", "")
            if not name.endswith(f"::{own_name.lstrip('~')}"):  # no constructor or destructor
                address = f"{member.findtext('anchorfile')}#{member.findtext('anchor')}"
                yield f"{name}::{own_name}", member.attrib["kind"], address


def on_post_build(config: MkDocsConfig) -> None:
    entries: dict[str, dict[str, object]] = {}
    for name, kind, address in symbols():
        entry = {"location": f"{FOLDER}/{address}", "title": html.escape(name)}
        entries.setdefault(name, {**entry, "text": f"<p>C++ {kind}</p>"})  # the first overload
    # The search prefers rare words, and would rank sparse_all_gather_start above sparse_all_gather.
    for name in entries:
        if any(other.startswith(f"{name}_") for other in entries):
            entries[name]["boost"] = 2
    path = Path(config.site_dir, "search/search_index.json")
    index = json.loads(path.read_bytes())
    index["docs"] += entries.values()
    path.write_text(json.dumps(index), encoding="utf-8")
