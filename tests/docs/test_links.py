"""Checks that links and references to the manual point to tracked files and existing headings."""

import posixpath
import re
import subprocess
from collections.abc import Mapping
from urllib.parse import unquote, urlsplit

import pytest

from pages import REPOSITORY, anchors, links

Files = Mapping[str, str]
"""File contents by path from the repository root. Binary files are empty."""

GENERATED_FILE = "/template/src/lib.rs"
"""The crate template's README links to this file, which exists only in a generated crate."""

PAGE_REFERENCE = re.compile(r"(?<![\w-])(docs/(?:reference/)?[\w-]+\.md)(?:#([\w-]+))?")


@pytest.fixture(scope="module")
def tracked() -> Files:
    """Reads all files that git tracks."""
    listing = subprocess.check_output(["git", "ls-files", "-z"], cwd=REPOSITORY, text=True)
    files = {}
    for name in listing.split("\0"):
        if (REPOSITORY / name).is_file():
            content = (REPOSITORY / name).read_bytes()
            files[name] = "" if b"\0" in content else content.decode(errors="replace")
    return files


def exists(files: Files, path: str, anchor: str) -> bool:
    """Returns whether the file or directory exists and, if it is Markdown, has the anchor."""
    if path not in files:
        return path == "." or any(name.startswith(f"{path}/") for name in files)
    return not anchor or not path.endswith(".md") or anchor in anchors(files[path])


def broken_links(files: Files) -> list[str]:
    """Lists the relative links in Markdown files whose target does not exist."""
    broken = []
    for name in (name for name in files if name.endswith(".md")):
        for link in links(files[name]):
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            path = posixpath.join(posixpath.dirname(name), unquote(url.path)) if url.path else name
            if path.endswith(GENERATED_FILE):
                continue
            if not exists(files, posixpath.normpath(path), unquote(url.fragment)):
                broken.append(f"{name}: {link}")
    return broken


def broken_references(files: Files) -> list[str]:
    """Lists the mentions of manual pages, in any text file, whose target does not exist."""
    return [
        f"{name}: {match[0]}"
        for name, text in files.items()
        for match in PAGE_REFERENCE.finditer(text)
        if not exists(files, match[1], match[2] or "")
    ]


def test_relative_links_resolve(tracked: Files) -> None:
    broken = broken_links(tracked)
    assert not broken, "\n".join(broken)


def test_mentioned_pages_exist(tracked: Files) -> None:
    broken = broken_references(tracked)
    assert not broken, "\n".join(broken)


def test_missing_files_and_anchors_are_reported() -> None:
    files = {
        "a.md": "# N, R and `w`\n# Twice\n# Twice\n```sh\n# comment [x](in-code.md)\n```\n",
        "sub/good.md": "[x](../a.md#n-r-and-w) [x](../a.md#twice-1) [x](../sub) [x](https://a.test)",
        "sub/bad.md": "[two\nlines](a.md) [x](../a.md#comment) [x](#twice) ![x](gone.png)",
    }
    targets = ["a.md", "../a.md#comment", "#twice", "gone.png"]
    assert broken_links(files) == [f"sub/bad.md: {target}" for target in targets]


def test_mention_of_missing_page_is_reported() -> None:
    files = {"docs/ttl.md": "", "main.rs": "// See docs/ttl.md and ../docs/http.md."}
    assert broken_references(files) == ["main.rs: docs/http.md"]
