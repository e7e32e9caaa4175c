"""Tests that numbers keep their digits, and decimals their type."""

from __future__ import annotations

import json
from decimal import Decimal
from typing import Any

import pytest
from cluster import Cluster

from kinfold import Client, Get, Operate, Put, Transaction
from kinfold.errors import json_body
from kinfold.messages import Reply

JSON = "application/json"
FIRST, SECOND = "1250.123456789012345678", "1250.123456789012345679"


def stored_text(client: Client, table: str, key: str) -> str:
    return client.request("GET", f"/v1/tables/{table}/items/{key}").body.decode()


@pytest.mark.parametrize("consistency", ["eventual", "strict"])
def test_decimals_stay_decimals_in_a_json_table(cluster: Cluster, consistency: str) -> None:
    name, price = f"wallets-{consistency}", Decimal("19.99")
    with Client(cluster.endpoints) as client:
        client.ensure_table(name, reconciler="json", consistency=consistency)
        wallets = client.table(name)
        wallets.put("put", {"balance": price})
        wallets.patch("patched", {"balance": price})
        client.batch([Put(name, "batched", {"balance": price})])
        client.batch(
            [
                Operate(name, "operated", {"balance": price}),
                Operate(name, "floats", {"balance": 19.99}),
            ]
        )
        keys = ["put", "patched", "batched", "operated"]
        if consistency == "strict":
            client.transact(lambda t: t.operate(name, "transacted", {"balance": price}))
            keys.append("transacted")
        for key in keys:
            # A client that knows nothing of decimals changes another field.
            client.request("PATCH", f"/v1/tables/{name}/items/{key}", {"city": "Oslo"})
            wallets.update(key, lambda wallet: wallet | {"balance": wallet["balance"] + price})
        balances = {entry.key: entry.value["balance"] for entry in wallets.list()}
        assert balances == dict.fromkeys(keys, 2 * price) | {"floats": 19.99}
        assert type(balances["floats"]) is float


@pytest.mark.parametrize("reconciler", ["json", "lww"])
def test_decimal_parameter_has_several_spellings(cluster: Cluster, reconciler: str) -> None:
    name = f"fares-{reconciler}"
    with Client(cluster.endpoints) as client:
        client.ensure_table(name, reconciler=reconciler)
        fares = client.table(name)
        for parameter, expected in [
            (";numbers=decimal", Decimal("0.1")),
            ("; Numbers=decimal", Decimal("0.1")),
            ('; numbers="decimal"; charset=utf-8', Decimal("0.1")),
            ("; numbers=decimal-x", 0.1),
        ]:
            fares.put(parameter, '{"fare":0.1}', content_type=JSON + parameter)
            assert fares.get(parameter).value == {"fare": expected}, parameter
            assert client.batch([Get(name, parameter)]) == [fares.get(parameter)]


def test_other_text_does_not_turn_floats_into_decimals() -> None:
    body = json_body(Reply(200, {}, b'{"description":"format=decimal","multipleOf":0.01}'))
    assert type(body["multipleOf"]) is float


def test_decimals_survive_a_switch_to_json(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        client.ensure_table("ledger", reconciler="lww")
        ledger = client.table("ledger")
        ledger.put("ada", {"balance": Decimal("0.1")})
        client.ensure_table("ledger", reconciler="json", confirm=True)
        ledger.patch("ada", {"city": "Oslo"})
        [item] = client.batch([Get("ledger", "ada")])
        assert getattr(item, "value") == {"balance": Decimal("0.1"), "city": "Oslo"}  # noqa: B009


def test_copied_floats_keep_their_digits_or_fail(cluster: Cluster) -> None:
    def copy(value: Any) -> Any:
        return json.loads(json.dumps(value))

    with Client(cluster.endpoints) as client:
        profiles = client.table("profiles")
        profiles.put("one", f"[{FIRST}]", content_type=JSON)
        profiles.update("one", lambda numbers: [0.5, *copy(numbers)])
        assert stored_text(client, "profiles", "one") == f"[0.5,{FIRST}]"
        profiles.put("two", f"[{FIRST},{SECOND}]", content_type=JSON)
        with pytest.raises(ValueError, match="are the same float"):
            profiles.update("two", copy)
        profiles.update("two", lambda numbers: numbers[1:])
        assert stored_text(client, "profiles", "two") == f"[{SECOND}]"


def test_transaction_keeps_the_digits_that_it_has_read(cluster: Cluster) -> None:
    def move(transaction: Transaction) -> None:
        transaction.put("locks", "ada", transaction.get("locks", "ada").value | {"city": "Oslo"})

    with Client(cluster.endpoints) as client:
        client.table("locks").put("ada", f'{{"balance":{FIRST}}}', content_type=JSON)
        client.transact(move)
        assert stored_text(client, "locks", "ada") == f'{{"balance":{FIRST},"city":"Oslo"}}'


def test_update_of_a_json_string_writes_a_json_string(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as client:
        client.table("players").put("code", '"12"', content_type=JSON)
        client.table("players").update("code", lambda code: code + "3")
        assert stored_text(client, "players", "code") == '"123"'
