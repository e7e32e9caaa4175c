"""Adds the kinfold binary to the wheel and sets the wheel's platform tag."""

from __future__ import annotations

import os
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class BinaryBuildHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        build_data["shared_scripts"] = {os.environ["KINFOLD_PROGRAM"]: "kinfold"}
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{os.environ['KINFOLD_PLATFORM']}"
