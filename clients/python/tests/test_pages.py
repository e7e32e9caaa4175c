"""Tests pagination and resumption of scans and the change feed."""

from __future__ import annotations

import json
from typing import Any

from simulation import BROKEN, GET, OK, REFUSED, DelayedReply, ScriptedResult, Simulation

from kinfold.messages import Reply
from kinfold.pages import ChangePages, IndexPages, ListPages
from kinfold.paging import index_page
from kinfold.paging import page as one_page


def page(keys: str, cursor: str | None) -> Reply:
    items = [{"partition_key": key, "value": 1, "content_type": "application/json"} for key in keys]
    return Reply(200, {}, json.dumps({"items": items, "cursor": cursor}).encode())


def read(simulation: Simulation, pages: Any, responses: list[Reply]) -> list[Any]:
    """Feeds all scripted responses to a page reader and returns the entries."""
    result = []
    for response in responses:
        assert pages.more
        result += simulation.run(pages.next(), iter([response]))
    return result


def test_scan_stops_at_null_cursor() -> None:
    simulation = Simulation("a")
    pages = ListPages(simulation.delivery, "t")
    # An empty page does not end the scan.
    result = read(simulation, pages, [page("ab", "1"), page("", "2"), page("c", None)])
    assert [entry.key for entry in result] == ["a", "b", "c"]
    assert not pages.more


def test_page_is_filled_from_short_responses() -> None:
    simulation = Simulation("a")
    steps = one_page(simulation.delivery, "t", size=3)
    result = simulation.run(steps, iter([page("a", "1"), page("", "2"), page("bc", "3")]))
    assert [entry.key for entry in result] == ["a", "b", "c"]
    assert result.next


def test_index_page_is_filled_from_short_responses() -> None:
    simulation = Simulation("a")
    steps = index_page(IndexPages(simulation.delivery, "t", "i", 1, filter="value.a = 1"), 2)
    script = [page("", "1"), page("a", "2"), page("", "3"), page("b", "4")]
    result = simulation.run(steps, iter(script))
    assert ([entry.key for entry in result], result.next) == (["a", "b"], "4")


def test_count_adds_each_page_once_despite_retries_and_hedging() -> None:
    def counted(count: int, cursor: str | None) -> Reply:
        return Reply(200, {}, json.dumps({"count": count, "cursor": cursor}).encode())

    simulation = Simulation("a", "b", "c")
    slow = DelayedReply(counted(5, "1"), 2.0)
    script = [slow, counted(5, "1"), counted(0, "2"), BROKEN, counted(2, None)]
    assert simulation.run(ListPages(simulation.delivery, "t").count(), iter(script)) == 7
    cursors = [request.path.partition("cursor=")[2] for request in simulation.requests]
    assert cursors == ["", "", "1", "2", "2"]


def test_change_cursor_advances_only_at_page_boundary() -> None:
    simulation = Simulation("a")
    pages = ChangePages(simulation.delivery, "t", "0", None)
    result = read(simulation, pages, [page("abc", "1"), page("d", "2"), page("", "3")])
    assert [(change.key, change.cursor) for change in result] == [
        ("a", "0"),
        ("b", "0"),
        ("c", "1"),
        ("d", "2"),
    ]
    assert not pages.more


def test_long_polling_continues_after_empty_pages() -> None:
    simulation = Simulation("a")
    pages = ChangePages(simulation.delivery, "t", None, "30s")
    assert read(simulation, pages, [page("", "1"), page("", "2"), page("a", "3")])[0].cursor == "3"
    assert pages.more


def test_feed_stays_on_one_endpoint_until_it_fails() -> None:
    simulation = Simulation("a", "b", "c")

    def poll(table: str, *script: ScriptedResult) -> list[str]:
        """Reads a page with a new reader, after another call. Returns the endpoints tried."""
        simulation.send(GET, [OK])
        simulation.tried.clear()
        pages = ChangePages(simulation.delivery, table, "0", "30s")
        simulation.run(pages.next(), iter([*script, page("", "1")]))
        return simulation.tried[:]

    assert [poll("t") for _ in range(3)] == [["a"]] * 3
    assert poll("t", REFUSED) == ["a", "b"]
    simulation.nodes.record_response(simulation.nodes.endpoints[0])
    assert [poll("t") for _ in range(3)] == [["b"]] * 3
    assert poll("other") == ["a"]
