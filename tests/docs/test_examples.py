"""Runs the documentation's examples against `kinfold dev`, changing only their port numbers."""

import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from pages import REPOSITORY, code_blocks
from runner import Shell, run_page

BINARY = Path(os.environ.get("KINFOLD_BIN") or REPOSITORY / "target/debug/kinfold").absolute()
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
DEV_ADDRESSES = ["127.0.0.1:8101", "127.0.0.1:8102", "127.0.0.1:8103"]
EXAMPLE_PORTS = range(30_000, 32_000)
"""Below the ephemeral ports, which a connection could take before the example listens."""

# Only stops an example that hangs.
pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module")
def cluster() -> Iterator[list[str]]:
    """Starts the cluster and yields its addresses. All pages share it, as they do for a reader."""
    command = [str(BINARY), "dev", "--port-base", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            nodes = json.loads(process.stdout.readline())["nodes"]
            yield [node["endpoint"].removeprefix("http://") for node in nodes]
        finally:
            process.terminate()


@pytest.fixture
def shell(cluster: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shell]:
    """Yields a shell in a temporary directory that looks like a built checkout."""
    binaries = tmp_path / "target/debug"
    binaries.mkdir(parents=True)
    (binaries / "kinfold").symlink_to(BINARY)
    (tmp_path / "clients").symlink_to(REPOSITORY / "clients")
    # curl prints a progress meter when its output is not a terminal.
    (tmp_path / ".curlrc").write_text("silent\nshow-error\nnoproxy = 127.0.0.1\n")

    for name in [name for name in os.environ if name.startswith("KINFOLD_")]:
        if not name.startswith("KINFOLD_WASM_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("KINFOLD_ENDPOINT", f"http://{cluster[0]}")
    monkeypatch.setenv("PATH", str(binaries), prepend=os.pathsep)
    monkeypatch.setenv("CURL_HOME", str(tmp_path))
    # Shares the compiled dependencies between runs, and with tests/module_authoring.rs.
    monkeypatch.setenv("CARGO_TARGET_DIR", str((REPOSITORY / "target/tmp/author").resolve()))
    with closing(Shell(tmp_path)) as running:
        yield running


def reserve_port_pair(listeners: ExitStack) -> int:
    """Listens on two consecutive free ports, and returns the first."""
    for port in EXAMPLE_PORTS:
        with suppress(OSError):
            for offset in (0, 1):
                listeners.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
    raise RuntimeError(f"no two consecutive ports in {EXAMPLE_PORTS} are free")


def replace_ports(markdown: str, cluster: list[str]) -> str:
    """Maps the development cluster's addresses to `cluster`, and all others to free ports."""
    addresses = dict(zip(DEV_ADDRESSES, cluster, strict=True))
    with ExitStack() as listeners:
        for base in map(int, re.findall(r"--port-base ([1-9]\d*)", markdown)):
            port = reserve_port_pair(listeners)
            markdown = markdown.replace(f"--port-base {base}", f"--port-base {port}")
            addresses |= {f"127.0.0.1:{base + n}": f"127.0.0.1:{port + n}" for n in (0, 1)}
        for address in set(ADDRESS.findall(markdown)) - addresses.keys():
            addresses[address] = f"127.0.0.1:{reserve_port_pair(listeners)}"
    return ADDRESS.sub(lambda match: addresses[match[0]], markdown)


@pytest.mark.parametrize(
    "page", ["README.md", "docs/quickstart.md", "docs/json-documents.md", "docs/strict-tables.md"]
)
def test_examples_run_as_printed(page: str, cluster: list[str], shell: Shell) -> None:
    run_page(replace_ports((REPOSITORY / page).read_text(encoding="utf-8"), cluster), shell)


def test_typescript_tutorial_and_sdk(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs both pages concurrently, because the tutorial's long law check uses only one core."""
    tutorial = (REPOSITORY / "docs/typescript-modules.md").read_text(encoding="utf-8")
    sdk_test = (REPOSITORY / "tests/docs/javascript/transcript.md").read_text(encoding="utf-8")
    monkeypatch.setenv("REPOSITORY", str(REPOSITORY))
    directory = shell.directory / "sdk"
    directory.mkdir()
    with ThreadPoolExecutor() as pool, closing(Shell(directory)) as sdk_shell:
        sdk_result = pool.submit(run_page, sdk_test, sdk_shell)
        run_page(tutorial, shell)
        sdk_result.result()


def test_background_job_does_not_write_to_the_output_of_later_commands(tmp_path: Path) -> None:
    with closing(Shell(tmp_path)) as shell:
        shell.run("mkfifo resume; { read <resume; echo a warning from the background; } &")
        assert shell.run("echo >resume; wait; echo foreground") == (True, "foreground\n")


def test_readme_starts_with_run_and_test_commands() -> None:
    first = code_blocks((REPOSITORY / "README.md").read_text(encoding="utf-8"))[0]
    commands = [line.partition("#")[0].strip() for line in first.text.splitlines()]
    assert commands == ["cargo run -- dev", "cargo test"]


@pytest.mark.parametrize(
    ("language", "text", "error"),
    [
        ("sh", "false\ntrue", "a command failed"),
        ("console", "$ echo 12\n1", "but got"),
        ("console", "$ echo unexpected", "but got"),
        ("console", "$ echo a b c\na … b", "but got"),
        ("console", "$ false", "wrong exit status"),
        ("console", "$ echo kinfold: error\nkinfold: …", "wrong exit status"),
        ("python", "print(1)", "but got"),
        ("ruby", "puts 1", "cannot run"),
    ],
)
def test_wrong_example_fails(language: str, text: str, error: str, tmp_path: Path) -> None:
    with closing(Shell(tmp_path)) as shell, pytest.raises(AssertionError, match=error):
        run_page(f"```{language}\n{text}\n```", shell)
