# SPDX-License-Identifier: Apache-2.0
"""Parses a page in GitHub's dialect, whose lists and tables MkDocs's own parser misreads.

MkDocs gets the element tree, so it still makes the table of contents and checks the links.
"""

from __future__ import annotations

from xml.etree import ElementTree

import html5lib
from markdown import Extension, Markdown
from markdown_it import MarkdownIt
from markdown_it.token import Token
from pygments import formatters, highlight, lexers, util

PARSER = MarkdownIt("commonmark").enable(["table", "strikethrough"])


def flatten(tokens: list[Token]) -> list[Token]:
    return [token for block in tokens for token in (block, *(block.children or ()))]


def highlighted(code: str, language: str) -> str:
    try:
        lexer = lexers.get_lexer_by_name(language)
    except util.ClassNotFound:
        lexer = lexers.TextLexer()
    return str(highlight(code, lexer, formatters.HtmlFormatter(wrapcode=True)))


class ParsedPage(Extension):  # type: ignore[misc]
    """Replaces the content of the page that is being rendered with `tokens`, if there are any."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens: list[Token] = []

    def extendMarkdown(self, md: Markdown) -> None:
        md.treeprocessors.register(self, "parsed_page", 9)  # after inline markup, before the toc

    def run(self, root: ElementTree.Element) -> None:
        if not self.tokens:
            return
        for token in flatten(self.tokens):
            if token.type == "fence":
                token.type = "html_block"
                token.content = highlighted(token.content, token.info)
        html = PARSER.renderer.render(self.tokens, PARSER.options, {})
        root[:] = html5lib.parseFragment(html, namespaceHTMLElements=False)
