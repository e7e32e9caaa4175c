"""Runs the code blocks of a page in order, in one shell and one Python namespace.

| language | meaning |
| --- | --- |
| `sh` | Commands that must succeed. Their output is ignored. |
| `console` | Commands after `$ `, each followed by its output. |
| `python` | Code whose output is the following `text` block, or nothing if there is none. |
| `rust`, `ts`, `toml` | A file to write. The first line is a comment with its path. |
| `js` | Browser code, which `tests/yjs` runs instead. |

In expected output, `…` matches any text, including line breaks. A `console` command must fail if
its output shows an error message (`kinfold: …`), and must succeed otherwise.
"""

import io
import os
import re
import shlex
import signal
import subprocess
from contextlib import redirect_stdout, suppress
from pathlib import Path

from pages import CodeBlock, code_blocks

PREREQUISITES = {"cargo run -- dev", "cargo test", "rustup target add wasm32-unknown-unknown"}
"""The only commands that are skipped. The caller provides the cluster and the toolchain."""


class Shell:
    """A bash process that keeps its variables and background jobs between commands."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._output = directory / ".output"
        self._process = subprocess.Popen(
            ["bash"],
            cwd=directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
            start_new_session=True,
        )

    def run(self, script: str) -> tuple[bool, str]:
        """Returns whether all commands succeeded, and their combined stdout and stderr."""
        assert self._process.stdin and self._process.stdout
        # A background job keeps writing to the file of the command that started it.
        self._output.unlink(missing_ok=True)
        self._process.stdin.write(
            "_failed=0; trap _failed=1 ERR\n"
            f"eval {shlex.quote(script)} </dev/null >{shlex.quote(str(self._output))} 2>&1\n"
            "echo $_failed\n"
        )
        self._process.stdin.flush()
        succeeded = self._process.stdout.readline() == "0\n"
        return succeeded, self._output.read_text(encoding="utf-8")

    def close(self) -> None:
        """Kills the shell and its background jobs."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


def run_page(markdown: str, shell: Shell) -> None:
    """Runs all code blocks, and raises `AssertionError` at the first unexpected result."""
    namespace: dict[str, object] = {}
    blocks = code_blocks(markdown)
    assert blocks, "the page has no examples"
    while blocks:
        block = blocks.pop(0)
        # pytest shows this log if the test fails.
        print(f"line {block.line}:\n{block.text}")
        match block.language:
            case "sh":
                _run_script(block, shell)
            case "console":
                _run_transcript(block, shell)
            case "python":
                expected = blocks.pop(0).text if blocks and blocks[0].language == "text" else ""
                with redirect_stdout(io.StringIO()) as output:
                    exec(block.text, namespace)  # noqa: S102
                _compare(block, expected, output.getvalue())
            case "rust" | "ts" | "toml":
                _write_file(block, shell)
            case "js":
                pass
            case other:
                raise AssertionError(f"line {block.line}: cannot run a block of type {other!r}")


def _run_script(block: CodeBlock, shell: Shell) -> None:
    lines = block.text.splitlines()
    commands = [line for line in lines if line.partition("#")[0].strip() not in PREREQUISITES]
    succeeded, output = shell.run("\n".join(commands))
    assert succeeded, f"line {block.line}: a command failed:\n{output}"


def _run_transcript(block: CodeBlock, shell: Shell) -> None:
    preamble, *steps = re.split(r"(?m)^\$ ", block.text)
    assert not preamble, f"line {block.line}: a transcript must start with a command"
    for step in steps:
        # A command ends at the first line break that no backslash escapes.
        command, expected = re.split(r"(?<!\\)\n", step, maxsplit=1)
        succeeded, output = shell.run(command)
        _compare(block, expected, output)
        shows_error = any(line.startswith("kinfold: ") for line in expected.splitlines())
        assert succeeded != shows_error, (
            f"line {block.line}: wrong exit status: {command}\n{output}"
        )


def _write_file(block: CodeBlock, shell: Shell) -> None:
    header = re.match(r"(?://|#) (\w\S+)\n", block.text)
    assert header, f"line {block.line}: the first line must be a comment with the file's path"
    (shell.directory / header[1]).write_text(block.text, encoding="utf-8")
    if block.language == "toml":
        succeeded, output = shell.run(f"kinfold config check {header[1]} --name a")
        assert succeeded, f"line {block.line}: invalid config:\n{output}"


def _compare(block: CodeBlock, expected: str, actual: str) -> None:
    pattern = ".*".join(re.escape(part.strip()) for part in expected.split("…"))
    assert re.fullmatch(pattern, actual.strip(), re.DOTALL), (
        f"line {block.line}: expected\n{expected}\nbut got\n{actual}"
    )
