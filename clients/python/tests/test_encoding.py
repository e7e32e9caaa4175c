"""Tests the encoding and validation of keys, values, times, endpoints and batches."""

from __future__ import annotations

import json
import pickle
import ssl
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

import pytest
from cluster import free_ports
from hypothesis import given
from hypothesis import strategies as st

from kinfold import AsyncClient, Client, Item, Put, Rejected, Unavailable
from kinfold.batch import encode_request
from kinfold.endpoints import bearer, endpoints, tls_context
from kinfold.errors import json_body
from kinfold.items import item_fields
from kinfold.keys import item_path, parts, with_query
from kinfold.messages import Reply, Request
from kinfold.targets import targets
from kinfold.times import MAX_WAIT, format_expiry, parse_timestamp, seconds
from kinfold.values import decode, encode, is_json

JSONS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(st.characters(codec="utf-8")), inner),
)
TEXTS = st.text(st.characters(codec="utf-8"))


def sent_path(path: str) -> str:
    [target] = targets(["http://127.0.0.1:1"], None, None).values()
    return target.message(Request("GET", path)).decode().split(" ")[1]


@given(st.binary(), st.binary())
def test_arbitrary_keys_round_trip_through_path(partition: bytes, sort: bytes) -> None:
    path = item_path("t", (partition, sort))
    sent = sent_path(path)
    assert [unquote_to_bytes(part) for part in sent.split("/")[5:]] == [partition, sort]
    assert "." not in sent
    assert "+" not in sent


def test_dot_segments_are_escaped() -> None:
    assert sent_path(item_path("t", "..")) == "/v1/tables/t/items/%2E%2E"


@pytest.mark.parametrize("key", [1, None, ("a",), ("a", "b", "c"), ("a", 1), ["a", "b"]])
def test_invalid_key_is_rejected(key: Any) -> None:
    with pytest.raises(TypeError, match="invalid key"):
        parts(key)


def test_query_omits_unset_parameters() -> None:
    path = with_query("/p", w=3, expires=None, prefix=b"a b+\xff", start="ü")
    assert path == "/p?w=3&prefix=a%20b%2B%FF&start=%C3%BC"


@given(JSONS | TEXTS | st.binary())
def test_values_round_trip(value: Any) -> None:
    assert decode(*encode(value)) == value


@given(JSONS | TEXTS | st.binary(), st.sampled_from([None, "text/html", "application/x-thing"]))
def test_batch_and_put_encode_values_identically(value: Any, content_type: str | None) -> None:
    if content_type and not isinstance(value, (str, bytes)):
        return
    put = json.loads(encode_request(Put("t", "a", value, content_type=content_type)))["put"]
    # Scan and batch responses use the same value encoding as batch requests.
    assert item_fields(put)["versions"] == [decode(*encode(value, content_type))]


@pytest.mark.parametrize(
    ("value", "content_type", "expected"),
    [
        ('{"a":1}', "application/json", {"a": 1}),
        ("{", "application/json", b"{"),
        (b"\xff", "text/plain", b"\xff"),
        ({"a": 1}, "application/vnd.shop+json; v=1", {"a": 1}),
        ("a=1", "application/x-www-form-urlencoded", b"a=1"),
        ('{"a":1}', "application/x-www-form-urlencoded", {"a": 1}),
    ],
)
def test_content_type_determines_decoding(value: Any, content_type: str, expected: Any) -> None:
    assert decode(*encode(value, content_type)) == expected


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ({"at": datetime.now()}, "isoformat"),
        ([date.today()], "isoformat"),
        ({"tags": {"red"}}, "sorted"),
        ([b"\0"], "bytes"),
        (object(), "convert it to a string"),
        (Item(versions=[1]), r"\.value"),
    ],
)
def test_unserializable_value_error_includes_hint(value: Any, hint: str) -> None:
    with pytest.raises(TypeError, match=hint):
        encode(value)


@pytest.mark.parametrize(
    "text", ["19.90", "0.10", "100", "-0", "1E+3", "12345678901234567890.123456789"]
)
def test_decimals_round_trip_exactly(text: str) -> None:
    price = Decimal(text)
    body, content_type = encode({"price": price, "count": 2, "of": [0.5]})
    result = decode(body, content_type)
    assert str(result["price"]) == text
    assert isinstance(result["price"], Decimal)
    assert (result["count"], type(result["count"])) == (2, int)
    # Decimals also survive in a scan response, without affecting other items' floats.
    put = json.loads(encode_request(Put("t", "a", {"price": price})))["put"]
    assert put["content_type"] == content_type
    other = b'{"content_type": "application/json", "value": 0.5}'
    page = b'{"items": [{"content_type": "%b", "value": %b}, %b]}' % (
        content_type.encode(),
        body,
        other,
    )
    decimal_item, float_item = json_body(Reply(200, {}, page))["items"]
    assert str(decimal_item["value"]["price"]) == text
    assert isinstance(float_item["value"], float)


@pytest.mark.parametrize("key", [1, -1.5, 1e100, True, False, None])
def test_keys_that_are_equal_in_json_are_rejected(key: Any) -> None:
    name = json.dumps(key)
    assert encode({key: 1})[0] == f'{{"{name}":1}}'.encode()
    with pytest.raises(ValueError, match="use only string keys"):
        encode([{"a": {name: 1, key: 2}}])


def test_json_value_requires_json_content_type() -> None:
    with pytest.raises(TypeError, match="text/plain"):
        encode([1], "text/plain")
    assert not is_json("text/json-like")


@pytest.mark.parametrize(
    ("expires", "text"),
    [
        (None, None),
        ("30d", "30d"),
        (timedelta(days=30), "2592000000ms"),
        (timedelta(seconds=1.5), "1500ms"),
        (datetime(2027, 1, 31, 12, tzinfo=timezone.utc), "2027-01-31T12:00:00+00:00"),
    ],
)
def test_expiry_matches_wire_format(expires: Any, text: str | None) -> None:
    assert format_expiry(expires) == text


def test_ambiguous_expiry_is_rejected() -> None:
    with pytest.raises(ValueError, match="time zone"):
        format_expiry(datetime(2027, 1, 31))
    with pytest.raises(TypeError, match="unit"):
        format_expiry(30)  # type: ignore[arg-type]


def test_timestamps_are_parsed() -> None:
    read = parse_timestamp("2026-12-22T18:31:46.714950Z")
    assert read == datetime(2026, 12, 22, 18, 31, 46, 714950, timezone.utc)
    assert parse_timestamp(None) is None


@pytest.mark.parametrize(
    ("duration", "expected"),
    [("30s", 30), ("500ms", 0.5), ("1min", 60), ("5min", MAX_WAIT), ("soon", MAX_WAIT)],
)
def test_long_poll_duration_is_parsed_and_capped(duration: str, expected: float) -> None:
    assert seconds(duration) == expected


@pytest.mark.parametrize(
    ("configured", "expected"),
    [
        ("http://a:1, http://b:2/", ["http://a:1", "http://b:2"]),
        (["http://a:1", "http://a:1"], ["http://a:1"]),
        ("a.internal:8101", ["http://a.internal:8101"]),
        ("https://example.com/store/", ["https://example.com/store"]),
        ("http://[::1]:8101", ["http://[::1]:8101"]),
    ],
)
def test_endpoints_are_normalized(configured: Any, expected: list[str]) -> None:
    assert list(endpoints(configured)) == expected


@pytest.mark.parametrize(
    "configured",
    ["", "http://", "ftp://a:1", "a", "http://a:x", "http://a b:1", "http://u@a:1", []],
)
def test_invalid_endpoint_is_rejected(configured: Any) -> None:
    with pytest.raises(ValueError, match=r"http://127\.0\.0\.1:8101"):
        endpoints(configured)


def test_request_has_host_and_authorization_headers() -> None:
    urls = ["http://a:1/store", "https://b.example", "http://[::1]:8101", "http://büro.example:1"]
    result = targets(urls, "kf_1_2", None).values()
    messages = [target.message(Request("PUT", "/v1", body=b"v")) for target in result]
    assert messages[0] == (
        b"PUT /store/v1 HTTP/1.1\r\nhost: a:1\r\nauthorization: Bearer kf_1_2\r\n"
        b"content-length: 1\r\n\r\nv"
    )
    hosts = [message.split(b"\r\n")[1] for message in messages[1:]]
    assert hosts == [b"host: b.example", b"host: [::1]:8101", b"host: xn--bro-hoa.example:1"]
    assert [(target.host, target.port) for target in result][1] == ("b.example", 443)


def test_settings_default_to_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KINFOLD_ENDPOINT", raising=False)
    monkeypatch.delenv("KINFOLD_KEY", raising=False)
    assert endpoints(None) == ("http://127.0.0.1:8101",)
    assert bearer(None) is None
    monkeypatch.setenv("KINFOLD_ENDPOINT", "http://a:1,http://b:2")
    monkeypatch.setenv("KINFOLD_KEY", "kf_1_2\n")
    monkeypatch.setenv("KINFOLD_CA", "/nowhere.pem")
    assert endpoints(None) == ("http://a:1", "http://b:2")
    assert bearer(None) == "Bearer kf_1_2"
    with pytest.raises(ValueError, match="nowhere"):
        tls_context(["https://a:1"], None)


def test_invalid_access_key_is_rejected_without_leaking_it() -> None:
    with pytest.raises(ValueError, match="kf_ID_SECRET") as error:
        Client(key="secret")
    assert "secret" not in str(error.value)


def test_tls_defaults_to_system_cas() -> None:
    result = tls_context(["https://a:1"], None)
    assert isinstance(result, ssl.SSLContext)
    assert result.verify_mode == ssl.CERT_REQUIRED
    assert result.check_hostname


@pytest.mark.parametrize("timeout", [0, -1.0, None, "3s"])
def test_a_timeout_is_a_number_of_seconds(timeout: Any) -> None:
    with pytest.raises(ValueError, match="positive number of seconds"):
        Client(timeout=timeout)


@pytest.mark.parametrize(
    ("invalid_call", "hint"),
    [
        (lambda table: table.put("a", 1, context=5), "what put"),
        (lambda table: table.put("a", 1, idempotency_key=5), "must be a string"),
        (lambda table: table.put("a", "\ud800"), "invalid Unicode"),
        (lambda table: table.get("\ud800"), "invalid Unicode"),
        (lambda table: table.put("a", float("nan")), "JSON"),
        (lambda table: table.put("a", Decimal("NaN")), "JSON cannot represent NaN"),
        (lambda table: table.update("a", {"b": 1}), "put"),
        (lambda table: table.update("a", max, fold=1), "function"),
        (lambda table: next(table.changes(5)), "cursor"),
        (lambda table: table.page("a", cursor="x"), "next"),
        (lambda _: Client(5), "127.0.0.1"),
        (lambda _: Client(key=5), "kf_ID_SECRET"),
        (lambda _: Client().batch(Put("t", "a", 1)), "list of requests"),
    ],
)
def test_invalid_argument_error_includes_hint(invalid_call: Any, hint: str) -> None:
    with Client() as client, pytest.raises((TypeError, ValueError), match=hint):
        invalid_call(client.table("t"))


def test_both_clients_have_the_same_calls() -> None:
    def calls(client: Client | AsyncClient) -> dict[str, list[str]]:
        handles = [client, client.table("t"), client.cart("t"), client.counter("t")]
        handles += [client.set("t"), client.map("t")]
        return {
            type(handle).__name__.removeprefix("Async"): [
                name for name in dir(handle) if not name.startswith("_")
            ]
            for handle in handles
        }

    assert calls(Client()) == calls(AsyncClient())


def test_package_includes_py_typed_marker() -> None:
    import kinfold

    assert (Path(kinfold.__file__).parent / "py.typed").is_file()


@pytest.mark.parametrize("error", [Rejected(404, "no", "why", "t", True), Unavailable("why", True)])
def test_errors_can_be_pickled(error: Rejected | Unavailable) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert (str(copy), copy.may_be_stored) == (str(error), True)


def test_invalid_header_value_is_rejected() -> None:
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    with Client(endpoint) as client, pytest.raises(ValueError, match="idempotency-key"):
        client.table("t").put("a", 1, idempotency_key="a\nb")


def test_datetime_is_no_bound_of_a_range() -> None:
    with pytest.raises(TypeError, match="isoformat"):
        with_query("/p", start=datetime(2027, 1, 5, 8, tzinfo=timezone.utc))
