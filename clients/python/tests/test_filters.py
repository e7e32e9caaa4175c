"""Tests filters and counts with both clients, against real nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from decimal import Decimal
from typing import Any

import pytest
import pytest_asyncio
from callers import AsyncCaller, Caller, SyncCaller
from cluster import WAIT_TIMEOUT, Cluster

from kinfold import Client, Page, Put, Rejected

pytestmark = pytest.mark.asyncio

INDEXES = {"by_city": ["/city", "/total"], "by_total": {"keys": ["/total"], "within": True}}
TABLES = {
    "eventual": {"reconciler": "lww", "sort_keys": True},
    "strict": {"consistency": "strict", "sort_keys": True, "indexes": INDEXES},
    "plain": {},
}
NOTES = ["it's", 'a "b"', "1+1", "1 1", "a&b=c", "100%", "%41", "Zürich 🛒", "?", "' OR 'a' = 'a"]
NUMBERS = [2**63, 2**63 + 1, Decimal("0.1"), Decimal("0.10000000000000000001")]
"""Pairs that are equal as floats."""
LARGE = {"filter": "value.total >= ? AND value.city = ?", "params": [20, "Graz"]}
LARGE_KEYS = ["20", "22", "24", "26", "28"]

both_types = pytest.mark.parametrize("table", ["eventual", "strict"])


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster in which Ada has 30 orders, the even ones in Graz, and Bob the special values."""
    items: dict[tuple[str, str], Any] = {
        ("ada", f"{total:02}"): {"total": total, "city": "Linz" if total % 2 else "Graz"}
        for total in range(30)
    }
    items |= {("bob", str(value)): {"note": value} for value in [*NOTES, *NUMBERS]}
    with Cluster(tmp_path_factory.mktemp("nodes"), TABLES) as cluster:
        with Client(cluster.endpoints) as client:
            for table in ("eventual", "strict"):
                results = client.batch([Put(table, key, value) for key, value in items.items()])
                assert not any(isinstance(result, Rejected) for result in results)
            deadline = time.monotonic() + WAIT_TIMEOUT
            while len(list(client.table("strict").query("by_city", "Graz"))) < 15:
                assert time.monotonic() < deadline, "the global index lacks items"
                time.sleep(0.1)
        yield cluster


@pytest_asyncio.fixture(params=[SyncCaller, AsyncCaller], ids=["Client", "AsyncClient"])
async def caller(request: pytest.FixtureRequest, cluster: Cluster) -> AsyncIterator[Caller]:
    caller = request.param(cluster.endpoints)
    yield caller
    await caller.close()


def sort_keys(entries: Any) -> list[str]:
    return [entry.sort_key for entry in entries]


@both_types
async def test_scans_and_range_queries_return_only_matches(caller: Caller, table: str) -> None:
    assert sorted(sort_keys(await caller.all(table, "list", page=2, **LARGE))) == LARGE_KEYS
    entries = await caller.all(
        table, "list", "ada", end="28", reverse=True, keys_only=True, **LARGE
    )
    assert sort_keys(entries) == ["26", "24", "22", "20"]
    assert not any(entry.versions for entry in entries)
    assert sort_keys(await caller.all(table, "list", filter="sort_key = '07'")) == ["07"]


@both_types
async def test_pages_have_only_matches_in_both_directions(caller: Caller, table: str) -> None:
    async def page(cursor: str | None) -> Any:
        return await caller.call(table, "page", "ada", size=3, cursor=cursor, **LARGE)

    first = await page(None)
    second = await page(first.next)
    assert (sort_keys(first), sort_keys(second)) == (LARGE_KEYS[:3], LARGE_KEYS[3:])
    assert second.next is None
    assert sort_keys(await page(second.previous)) == LARGE_KEYS[:3]


async def test_index_queries_return_only_matches(caller: Caller) -> None:
    entries = await caller.all("strict", "query", "by_city", "Graz", page=2, **LARGE)
    assert sort_keys(entries) == LARGE_KEYS
    options = {"partition_key": "ada", "size": 3, **LARGE}
    first = await caller.call("strict", "query_page", "by_total", **options)
    second = await caller.call("strict", "query_page", "by_total", cursor=first.next, **options)
    assert (sort_keys(first), sort_keys(second)) == (LARGE_KEYS[:3], LARGE_KEYS[3:])


@both_types
async def test_params_arrive_exactly(caller: Caller, table: str) -> None:
    for value in [*NOTES, *NUMBERS]:
        entries = await caller.all(table, "list", "bob", filter="value.note = ?", params=(value,))
        assert sort_keys(entries) == [str(value)]
    assert await caller.call(table, "count", filter="value.note IN ['1+1', 'a&b=c']") == 2


@both_types
async def test_count_of_table_or_range(caller: Caller, table: str) -> None:
    total = 30 + len(NOTES) + len(NUMBERS)
    assert await caller.call(table, "count") == total
    halves = [caller.call(table, "count", segment=segment) for segment in ("1/2", "2/2")]
    assert sum(await asyncio.gather(*halves)) == total
    assert await caller.call(table, "count", **LARGE) == 5
    assert await caller.call(table, "count", "ada", prefix="1") == 10
    assert await caller.call(table, "count", "ada", start="22", end="28", **LARGE) == 3
    assert await caller.call(table, "count", "absent") == 0


async def test_count_of_index(caller: Caller) -> None:
    graz = {"index": "by_city", "value": "Graz"}
    assert await caller.call("strict", "count", **graz) == 15
    assert await caller.call("strict", "count", **graz, end=24, **LARGE) == 2
    assert await caller.call("strict", "count", "ada", index="by_total", start=25) == 5
    with pytest.raises(TypeError, match="value needs an index"):
        await caller.call("strict", "count", value="Graz")


@both_types
@pytest.mark.parametrize(
    "options",
    [
        {"filter": "value.total >"},
        {"filter": "total > 1"},
        {"filter": "value.total > ?"},
        {"filter": "value.city = ?", "params": "G"},
        {"params": [1]},
    ],
    ids=str,
)
async def test_invalid_filter_is_rejected(caller: Caller, table: str, options: Any) -> None:
    for call, name in ((caller.all, "list"), (caller.call, "count")):
        with pytest.raises(Rejected) as error:
            await call(table, name, "ada", **options)
        assert error.value.code == "bad_request"
        assert "sort keys" not in error.value.detail
        assert "allowed parameters" not in error.value.detail


async def test_count_of_partition_key_needs_sort_keys(caller: Caller) -> None:
    assert await caller.call("plain", "count") == 0
    with pytest.raises(Rejected, match="in tables with sort keys only"):
        await caller.call("plain", "count", "ada", **LARGE)


@both_types
async def test_empty_last_page_leads_back(cluster: Cluster, table: str) -> None:
    with Client(cluster.endpoints) as client:

        def page(cursor: str | None) -> Page:
            return client.table(table).page("ada", size=2, cursor=cursor, filter="value.total < 4")

        empty = page(page(page(None).next).next)
        assert not empty.entries
        last = page(empty.previous)
        assert (sort_keys(last), last.next) == (["02", "03"], None)
        assert sort_keys(page(last.previous)) == ["00", "01"]
