"""Extracts links, anchors and code blocks from Markdown."""

import re
from collections import Counter
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt

REPOSITORY = Path(__file__).resolve().parents[2]
PARSER = MarkdownIt("commonmark").enable("table")


@dataclass(frozen=True)
class CodeBlock:
    """A fenced code block and the line on which it starts."""

    line: int
    language: str
    text: str


def code_blocks(markdown: str) -> list[CodeBlock]:
    """Returns the fenced code blocks in document order."""
    return [
        CodeBlock(token.map[0] + 1, token.info, token.content)
        for token in PARSER.parse(markdown)
        if token.type == "fence" and token.map
    ]


def links(markdown: str) -> list[str]:
    """Returns the targets of all links and images."""
    return [
        str(child.attrs[attribute])
        for token in PARSER.parse(markdown)
        for child in token.children or []
        for attribute in ("href", "src")
        if attribute in child.attrs
    ]


@cache
def anchors(markdown: str) -> frozenset[str]:
    """Returns the anchors that GitHub generates for the headings."""
    found = set()
    seen: Counter[str] = Counter()
    for opening, inline in pairwise(PARSER.parse(markdown)):
        if opening.type == "heading_open":
            title = "".join(child.content for child in inline.children or [])
            slug = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
            found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
            seen[slug] += 1
    return frozenset(found)
