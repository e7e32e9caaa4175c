"""Tests which operations request the item's new value."""

from __future__ import annotations

import asyncio

import pytest
from callers import AsyncCaller, Caller, SyncCaller
from server import Server

pytestmark = pytest.mark.parametrize("caller", [SyncCaller, AsyncCaller])


@pytest.mark.parametrize(("honours_minimal", "value"), [(True, None), (False, 3)])
def test_minimal_operation_sends_preference_and_accepts_either_response(
    caller: type[Caller], honours_minimal: bool, value: int | None
) -> None:
    async def run(client: Caller) -> None:
        for conditions in ({}, {"if_absent": True}):
            item = await client.call("t", "operate", "k", {"add": 1}, minimal=True, **conditions)
            assert (item.context, item.value) == ("c", value)
        assert (await client.call("t", "operate", "k", {"add": 1})).value == 3
        await client.close()

    with Server() as server:
        server.honours_minimal = honours_minimal
        asyncio.run(run(caller([server.url])))
        assert server.preferences == ["return=minimal", "return=minimal", None]


def test_data_type_handle_always_returns_the_value(caller: type[Caller]) -> None:
    async def run(client: Caller) -> None:
        for options in ({}, {"minimal": True}):
            assert await client.count({"table": "t", "add": 1}, "add", "k", **options) == 3
        await client.close()

    with Server() as server:
        asyncio.run(run(caller([server.url])))
