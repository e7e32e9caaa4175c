"""Tests ring-aware request routing."""

from __future__ import annotations

import json
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from simulation import Simulation, forever, response

from kinfold.messages import Reply, Send
from kinfold.ring import Ring, partition


@pytest.mark.parametrize(
    ("table", "key", "partitions", "expected"),
    [
        # Expected values come from /v1/cluster/ring/{table}/{partition_key}.
        ("carts", b"ada", 256, 168),
        ("events", b"alice", 256, 219),
        ("profiles", "ü/".encode(), 256, 187),
        ("raw", b"\xff\x00\x01", 256, 66),
    ],
)
def test_partitioning_matches_server(
    table: str, key: bytes, partitions: int, expected: int
) -> None:
    assert partition(table, key, partitions) == expected


@given(st.text(), st.binary(), st.integers(0, 16))
def test_partition_is_top_bits_of_hash(table: str, key: bytes, power: int) -> None:
    finest = partition(table, key, 1 << 16)
    assert partition(table, key, 1 << power) == finest >> (16 - power)


NODES = [{"node": name, "address": f"{name}:1"} for name in "xyz"]
PRIMARIES = [[0, 1, 2], [1, 2, 0], [2, 0, 1], [0, 2, 1]]


def document(node: str) -> bytes:
    return json.dumps(
        {"node": node, "layout": 1, "partitions": 4, "nodes": NODES, "owners": PRIMARIES}
    ).encode()


def refresh_ring(simulation: Simulation, **names: str) -> Simulation:
    """Runs a ring refresh in which each endpoint reports the given node name."""
    refresh = simulation.nodes.take_refresh()
    assert refresh is not None
    step = next(refresh)
    try:
        while True:
            assert isinstance(step, Send)
            assert step.endpoint is not None
            name = names.get(step.endpoint)
            step = refresh.send((0, Reply(200, {}, document(name)) if name else response(403)))
    except StopIteration:
        return simulation


def primaries_of(key: bytes) -> list[str]:
    return [NODES[index]["node"] for index in PRIMARIES[partition("t", key, 4)]]


def preferred_endpoint(simulation: Simulation, key: bytes) -> str:
    return simulation.nodes.order("t", key)[0].url


@given(st.binary())
def test_request_routes_to_first_primary(key: bytes) -> None:
    simulation = refresh_ring(Simulation("a", "b", "c"), a="z", b="x", c="y")
    assert {"a": "z", "b": "x", "c": "y"}[preferred_endpoint(simulation, key)] == primaries_of(key)[
        0
    ]


@given(st.binary())
def test_unconfigured_primaries_are_skipped(key: bytes) -> None:
    simulation = refresh_ring(Simulation("a", "b"), a="z", b="y")
    best = next(name for name in primaries_of(key) if name in "zy")
    assert {"a": "z", "b": "y"}[preferred_endpoint(simulation, key)] == best


def test_endpoint_can_change_node_after_failure() -> None:
    simulation = refresh_ring(Simulation("a", "b", "c"), a="x", b="y", c="z")
    owned = next(
        key for key in map(str.encode, "abcdefgh") if preferred_endpoint(simulation, key) == "b"
    )
    simulation.nodes.record_failure(simulation.nodes.endpoints[1])
    assert preferred_endpoint(simulation, owned) != "b"

    simulation.now += 2
    refresh = simulation.nodes.take_refresh()
    assert refresh is not None
    simulation.run(refresh, forever(Reply(200, {}, document("x"))))
    assert simulation.tried == ["b"]
    # No endpoint is node y now, and both a and b are node x.
    others = [name for name in primaries_of(owned) if name != "y"]
    assert {preferred_endpoint(simulation, owned) for _ in range(4)} == (
        {"c"} if others[0] == "z" else {"a", "b"}
    )


def test_routing_is_round_robin_without_ring() -> None:
    simulation = refresh_ring(Simulation("a", "b", "c"))
    assert Counter(preferred_endpoint(simulation, b"key") for _ in range(9)) == {
        "a": 3,
        "b": 3,
        "c": 3,
    }


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>",
        b"[]",
        b'{"nodes": [], "owners": []}',
        b'{"node": "x", "nodes": [], "owners": [[0]]}',
        b'{"node": "x", "nodes": [{}], "owners": [[0]]}',
        b'{"node": "x", "nodes": [{"node": "x"}], "owners": [[0], [0], [0]]}',
    ],
)
def test_malformed_ring_is_ignored(body: bytes) -> None:
    simulation = Simulation("a", "b")
    refresh = simulation.nodes.take_refresh()
    assert refresh is not None
    simulation.run(refresh, forever(Reply(200, {}, body)))
    assert len({preferred_endpoint(simulation, b"key") for _ in range(4)}) == 2


def test_single_partition_ring_is_valid() -> None:
    ring = Ring.from_json({"nodes": NODES, "owners": [[2, 1]]})
    assert ring.primaries_of("t", b"any") == ["z", "y"]
