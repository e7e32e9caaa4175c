"""The machine that makes backups: a working directory and an environment for commands."""

import json
import os
import shutil
import subprocess
from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
PROGRAMS = {
    "kinfold": os.environ["KINFOLD_BIN"],
    "kinfold-offsite": str(DEPLOY / "offsite/kinfold-offsite"),
}


class Host:
    """Runs commands in one directory, with only the given environment."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        directory.mkdir()
        self.directory = directory
        self.env = env

    def run(self, program: str, *arguments: str, code: int = 0, **env: str) -> str:
        """Checks a command's exit code, and returns its output, or its errors if it failed."""
        # Backups would otherwise run at idle priority, and stall on a busy machine.
        command = ["chrt", "--batch", "0", PROGRAMS.get(program, program), *arguments]
        result = subprocess.run(
            command,
            check=False,
            cwd=self.directory,
            env=self.env | env,
            capture_output=True,
            text=True,
        )
        assert result.returncode == code, f"{command}: {result.stdout}{result.stderr}"
        return result.stderr if code else result.stdout

    def lose_disk(self) -> None:
        """Deletes all local files, including restic's cache."""
        shutil.rmtree(self.directory)
        self.directory.mkdir()

    def snapshots(self) -> list[str]:
        """Returns the ids of the repository's snapshots, oldest first."""
        return [entry["id"] for entry in json.loads(self.run("restic", "snapshots", "--json"))]

    def stored_bytes(self) -> int:
        """Returns the size of the snapshots' data in the repository, after compression."""
        return int(
            json.loads(self.run("restic", "stats", "--mode=raw-data", "--json"))["total_size"]
        )
