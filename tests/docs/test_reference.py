"""Checks that docs/reference/ matches the source and the binary."""

import shutil
import subprocess
import sys
from pathlib import Path

from pages import REPOSITORY


def check(directory: Path) -> subprocess.CompletedProcess[str]:
    """Compares the pages in a directory with newly generated ones."""
    script = REPOSITORY / "scripts/generate-reference.py"
    command = [sys.executable, str(script), "--check", str(directory)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_reference_is_current() -> None:
    result = check(REPOSITORY / "docs/reference")
    assert result.returncode == 0, result.stdout + result.stderr


def test_stale_page_is_reported(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "docs/reference", tmp_path, dirs_exist_ok=True)
    page = tmp_path / "errors.md"
    page.write_text(page.read_text(encoding="utf-8").replace("`throttled`", "`slow`"), "utf-8")
    result = check(tmp_path)
    assert result.returncode == 1
    assert "errors.md" in result.stderr and "--regenerate" in result.stderr
    assert "+| 429 | `throttled`" in result.stdout
