# SPDX-License-Identifier: Apache-2.0
"""MkDocs hooks that add the manual, and a page for each file or folder that it links to."""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import unquote, urlsplit

from github_markdown import PARSER, ParsedPage, flatten
from markdown_it.token import Token
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[2]
IMAGES = (".png", ".svg")
LANGUAGES = {
    **dict.fromkeys((".c", ".cpp", ".cu", ".cuh", ".h", ".hpp"), "cpp"),
    **{f".{name}": name for name in ("cmake", "json", "py", "sh", "toml")},
    ".txt": "text",
}

parsed_page = ParsedPage()
tokens_of: dict[Path, list[Token]] = {}


def page_of(path: Path) -> Path:
    if path.is_dir():
        return path / "README.md"
    return path if path.suffix in (".md", *IMAGES) else Path(f"{path}.md")


def markdown_of(path: Path) -> str:
    if page_of(path).exists():
        return page_of(path).read_text(encoding="utf-8")
    title = f"# `{path.relative_to(ROOT)}`\n"
    if path.is_file():
        code = path.read_text(encoding="utf-8")
        return f"{title}``````{LANGUAGES.get(path.suffix, 'text')}\n{code}\n``````"
    # Links to subfolders would pull most of the repository into the site.
    folders = sorted(sub.name for sub in path.glob("[!.]*/") if sub.name != "__pycache__")
    names = sorted(file.name for file in path.iterdir() if file.suffix in LANGUAGES)
    items = [f"- [`{name}`]({name})" for name in names] + [f"- `{name}/`" for name in folders]
    return title + "\n".join(items)


def redirect_links(tokens: list[Token], folder: Path) -> list[Path]:
    """Points links at their targets' pages, and returns the targets. MkDocs reports broken ones."""
    targets = []
    for token in flatten(tokens):
        key = "src" if token.type == "image" else "href"
        url = urlsplit(token.attrs.get(key, ""))
        target = (folder / unquote(url.path)).resolve()
        if url.path and not url.scheme and target.is_relative_to(ROOT) and target.exists():
            token.attrs[key] = url._replace(path=os.path.relpath(page_of(target), folder)).geturl()
            targets.append(target)
    return targets


def on_config(config: MkDocsConfig) -> None:
    config.markdown_extensions.append(parsed_page)


def on_files(files: Files, config: MkDocsConfig) -> None:
    manual = [ROOT / name for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md")]
    manual += [path for path in ROOT.glob("docs/**/*") if path.suffix in (".md", *IMAGES)]
    pending = sorted(manual)
    while pending:
        path = pending.pop()
        page = page_of(path)
        uri = page.relative_to(ROOT).as_posix()
        if uri in files.src_uris:
            continue
        if page.suffix in IMAGES:
            files.append(File.generated(config, uri, abs_src_path=str(page)))
            continue
        tokens_of[page] = PARSER.parse(markdown_of(path))
        pending += redirect_links(tokens_of[page], page.parent)
        level = InclusionLevel.INCLUDED if page in manual else InclusionLevel.NOT_IN_NAV
        files.append(File.generated(config, uri, content="See ParsedPage.", inclusion=level))


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    path = ROOT / page.file.src_uri
    parsed_page.tokens = tokens_of.get(path, [])
    if parsed_page.tokens and not path.exists():  # a source file or a folder
        page.meta.update(search={"exclude": True}, hide=["navigation", "toc"])
