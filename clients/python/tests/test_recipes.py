"""Runs the manual's code examples."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from cluster import BINARY, REPOSITORY

from kinfold import Client, PreconditionFailed
from kinfold.testing import Node


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    node = Node({}, str(BINARY))
    yield node
    node.stop()


def run(page: str, heading: str, names: dict[str, Any]) -> None:
    """Executes the first Python code block after a heading."""
    text = (REPOSITORY / "docs" / page).read_text()
    recipe = text[text.index(heading) :].partition("```python\n")[2].partition("```")[0]
    exec(recipe, names)


def test_transactions(
    node: Node, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KINFOLD_ENDPOINT", ",".join(node.endpoints))
    names: dict[str, Any] = {"client": Client()}
    names["client"].make_table("accounts", consistency="strict")
    accounts = names["client"].table("accounts")
    for name in ("ada", "bob"):
        accounts.put(name, 15)
    run("strict-tables.md", "## Transactions", names)
    assert [accounts.get(name).value for name in ("ada", "bob")] == [5, 25]
    with pytest.raises(ValueError, match="not enough"):
        names["client"].transact(names["transfer"])
    run("strict-tables.md", "### Unique constraints", names)
    assert capsys.readouterr().out == "emails\n"
    names["change_email"]("user-1", "ada@example.org")
    names["register"]("user-2", "ada@example.com")
    assert names["client"].table("emails").get("ada@example.org").value == "user-1"


def test_filters_and_counts(
    node: Node, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KINFOLD_ENDPOINT", ",".join(node.endpoints))
    node.client.make_table("invoices", reconciler="lww", sort_keys=True, n=1)
    run("clients.md", "## Filters and counts", {})
    assert capsys.readouterr().out == "['1', '2']\n3 1\n"


class Deposed(Exception):
    """Raised to stop the leader's work loop."""


def test_lock_leader_election_and_unique_name_examples(
    node: Node, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("KINFOLD_ENDPOINT", ",".join(node.endpoints))
    names: dict[str, Any] = {}
    run("strict-tables.md", "## Distributed locks", names)
    assert names["locks"].get("report").value is None
    run("strict-tables.md", "## Leader election", names)
    terms: list[int] = []

    def work(term: int) -> None:
        terms.append(term)
        if len(terms) % 3 == 0:
            raise Deposed

    # The second candidate must wait for the first one's lease to expire.
    for me in ("a", "b"):
        with pytest.raises(Deposed):
            names["lead"]("boss", me, work, lease=1)
        assert names["locks"].get("boss").value == me
    assert terms == sorted(set(terms))
    assert len(terms) == 6
    with pytest.raises(PreconditionFailed):
        names["locks"].put("boss", "c", if_absent=True)

    run("clients.md", "## Conditional writes", {})
    assert capsys.readouterr().out.endswith("\nTrue False\n")
    run("clients.md", "### Results and conditions", {})
    assert capsys.readouterr().out == "40\n40 None\n"
