"""Runs the shared conformance cases against both Python clients."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from callers import AsyncCaller, Caller, SyncCaller
from cases import SUITE, CaseRunner
from cluster import Cluster


@pytest.fixture(scope="module", params=[SyncCaller, AsyncCaller], ids=["Client", "AsyncClient"])
def caller(request: pytest.FixtureRequest) -> type[Caller]:
    return request.param


@pytest.fixture(scope="module")
def nodes(caller: type[Caller], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A separate cluster for each client, because the cases expect empty tables."""
    with Cluster(tmp_path_factory.mktemp("nodes"), SUITE["tables"]) as cluster:
        yield cluster


@pytest.mark.parametrize("case", SUITE["cases"], ids=lambda case: case["name"])
def test_case(case: dict[str, Any], caller: type[Caller], cluster: Cluster) -> None:
    async def run() -> None:
        client = caller(cluster.endpoints)
        try:
            await CaseRunner(client, cluster).run(case["steps"])
        finally:
            await client.close()

    asyncio.run(run())
