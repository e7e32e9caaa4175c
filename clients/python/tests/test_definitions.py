"""Tests `ensure_table` and `make_table`."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from simulation import Simulation

from kinfold import AsyncClient, Client, Rejected
from kinfold.definitions import MAX_CREATE_ATTEMPTS, ensure_table
from kinfold.messages import Reply

MISSING = Reply(404, {}, b'{"code": "no_such_table"}')


def test_ensure_table_keeps_what_make_table_resets(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with Client(cluster.endpoints) as client:
        client.ensure_table("ledger", consistency="strict", max_value_bytes=None)
        client.ensure_table("ledger", history="7d", changes="1d", indexes={"a": "/a"})
        client.ensure_table("ledger", consistency="strict", changes=None, indexes={"b": "/b"})
        table = client.tables()["ledger"]
        assert table["history"]
        assert not table.get("changes")
        assert set(table["indexes"]) == {"a", "b"}
        with pytest.raises(Rejected, match="invalid_table"):
            client.ensure_table("ledger", consistency="eventual")
        assert not caplog.text

        with pytest.raises(Rejected, match="would reset history, index a, index b"):
            client.make_table("ledger", consistency="strict")
        assert client.tables()["ledger"] == table
        client.make_table("ledger", confirm=True, consistency="strict")
        assert "history" not in client.tables()["ledger"]

        client.make_table("unsafe", r=1, w=1)
        client.make_table("unsafe", n=2, r=1, w=1)
        assert "can miss an acknowledged write" in caplog.text


def test_services_can_start_at_once(cluster: Cluster) -> None:
    async def start_service(endpoint: str, setting: str) -> None:
        async with AsyncClient(endpoint) as client:
            await client.ensure_table("shared", confirm=False, **{setting: 7})

    async def start_all() -> None:
        await asyncio.gather(*map(start_service, cluster.endpoints, settings))

    settings = ["max_siblings", "max_actors", "max_value_bytes"]
    asyncio.run(start_all())
    with Client(cluster.endpoints) as client:
        assert [client.tables()["shared"][setting] for setting in settings] == [7, 7, 7]


@pytest.mark.parametrize("status", [412, 503])
def test_failed_creation_starts_over_a_limited_number_of_times(status: int) -> None:
    simulation = Simulation("a")
    replies = iter([MISSING, Reply(status, {}, b"{}")] * MAX_CREATE_ATTEMPTS)
    with pytest.raises(Rejected) as error:
        simulation.run(ensure_table(simulation.delivery, "t", {}), replies)
    assert error.value.status == status
    assert not list(replies)
