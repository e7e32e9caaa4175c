"""Runs the conformance cases in clients/cases.json. clients/README.md defines the steps."""

from __future__ import annotations

import asyncio
import base64
import json
import time
from collections.abc import Callable
from typing import Any

import pytest
from callers import Caller
from cluster import REPOSITORY, Cluster

from kinfold import (
    Check,
    Client,
    Delete,
    Get,
    Item,
    Operate,
    PreconditionFailed,
    Put,
    Rejected,
    Written,
)
from kinfold.keys import part
from kinfold.times import parse_timestamp

SUITE = json.loads((REPOSITORY / "clients/cases.json").read_text())
STEP_MODIFIERS = ("gives", "fails", "invalid", "times", "done", "within", "eventually")
"""Keys of a step that do not name its action."""
POSITIONAL = ("table", "key", "sort", "json", "text", "base64", "operation", "keep", "return_item")
"""Arguments of an action that are not keyword options of the client."""
HANDLES = {
    "or-cart": "cart",
    "pn-counter": "counter",
    "counter": "counter",
    "or-set": "set",
    "lww-map": "map",
}
"""The client's method that returns the handle for each data type."""
WAIT_TIMEOUT = 60.0
"""Seconds to poll for a result that may be delayed."""


class CaseRunner:
    """Executes the steps of one case."""

    def __init__(self, caller: Caller, cluster: Cluster) -> None:
        self._caller = caller
        self._cluster = cluster
        self._cursors: dict[str, str] = {}
        self._saved: dict[str, Item | Written] = {}
        self._has_waited = False

    async def run(self, steps: list[dict[str, Any]]) -> None:
        for step in steps:
            verb = next(name for name in step if name not in STEP_MODIFIERS)
            try:
                await asyncio.wait_for(self._run_step(verb, step), step.get("within"))
            except (AssertionError, asyncio.TimeoutError) as error:
                raise AssertionError(f"{json.dumps(step, ensure_ascii=False)}: {error}") from None

    async def _run_step(self, verb: str, step: dict[str, Any]) -> None:
        params, times = step[verb], step.get("times")
        action: Callable[..., Any] = getattr(self, f"_{verb}")
        expected = step.get("gives", {})
        if "done" in step:
            calls = [action(params) for _ in range(times or 0)]
            failed = [
                element
                for element in await asyncio.gather(*calls, return_exceptions=True)
                if element
            ]
            codes = [element.code for element in failed if isinstance(element, Rejected)]
            assert codes == [step["fails"]] * (len(calls) - step["done"]), failed
        elif "invalid" in step:
            with pytest.raises((TypeError, ValueError), match=step["invalid"]):
                await action(params)
        elif "fails" in step:
            with pytest.raises(Rejected) as error:
                await action(params)
            assert error.value.code == step["fails"]
            if expected:
                assert isinstance(error.value, PreconditionFailed)
                assert not (mismatch := self._differences(expected, error.value)), mismatch
        elif times is not None:
            adds = verb == "update"
            all_params = [params | {"add": f"n{n}"} if adds else params for n in range(times)]
            await asyncio.gather(*(action(element) for element in all_params))
        else:
            result = await action(params)
            deadline = time.monotonic() + WAIT_TIMEOUT
            while mismatch := self._differences(expected, result):
                # Clock skew or load can delay expiry, and the change feed reads from one primary,
                # which may lag.
                may_lag = verb == "changes" or (verb == "get" and self._has_waited)
                if not ((may_lag or step.get("eventually")) and time.monotonic() < deadline):
                    raise AssertionError(mismatch)
                await asyncio.sleep(0.1)
                result = await action(params)

    async def _get(self, params: dict[str, Any]) -> Any:
        return await self._call("get", params) or {"unchanged": True}

    async def _explain(self, params: dict[str, Any]) -> Any:
        return await self._call("explain", params)

    async def _hot_keys(self, params: dict[str, Any]) -> Any:
        result = await self._caller.call(params["table"], "hot_keys", **self._options(params))
        rows = [
            [list(part(hot.partition_key)), hot.reads_per_second > 0, hot.writes_per_second > 0]
            for hot in result.keys
        ]
        return {"hot": rows}

    async def _yjs(self, params: dict[str, Any]) -> Any:
        table, room = params["table"], params["key"]
        if "base64" in params:
            await self._caller.call(table, "yjs_apply", room, value(params))
        return {"versions": [await self._caller.call(table, "yjs_document", room)]}

    async def _yjs_token(self, params: dict[str, Any]) -> Any:
        values = params["table"], "yjs_token", params["key"], "read"
        token = await self._caller.call(*values, expires=params.get("expires"))
        return await self._request({"method": "GET", "path": params["path"] + token})

    async def _put(self, params: dict[str, Any]) -> Any:
        return await self._call(
            "put_and_get" if "return_item" in params else "put", params, value(params)
        )

    async def _delete(self, params: dict[str, Any]) -> Any:
        await self._call("delete", params)

    async def _call(self, name: str, params: dict[str, Any], *values: Any) -> Any:
        call = self._caller.call(
            params["table"], name, key(params), *values, **self._options(params)
        )
        return self._save(params, await call)

    def _options(self, params: dict[str, Any]) -> dict[str, Any]:
        """Returns an action's keyword options, with the saved results that they name."""
        options = {name: params[name] for name in params if name not in POSITIONAL}
        for name in options.keys() & {"if_match", "if_none_match"}:
            options[name] = self._saved[options[name]].etag
        if "context" in options:
            options["context"] = self._saved[options["context"]]
        return options

    def _save(self, params: dict[str, Any], result: Any) -> Any:
        if "keep" in params:
            self._saved[params["keep"]] = result
        return result

    def _differences(self, expected: dict[str, Any], result: Any) -> str:
        """Describes how the result differs from the expectation. Returns "" if they match."""
        expected = dict(expected)
        if name := expected.pop("is", None):
            saved = self._saved[name]
            if (result.etag, result.version) != (saved.etag, saved.version):
                return f"expected the ETag and version of {name}, got {result!r}"
        if name := expected.pop("after", None):
            saved = self._saved[name]
            if result.version <= saved.version or result.etag == saved.etag:
                return f"expected a version after {name}, got {result!r}"
        result = result.item if isinstance(result, PreconditionFailed) else result
        if isinstance(result, Item):
            result = {
                "versions": result.versions,
                "expires": result.expires,
                "conflicts": result.conflicts,
            }
        if isinstance(result, Written):
            result = {"warning": result.warning.split(":")[0]}
        return differences(expected, result)

    async def _update(self, params: dict[str, Any]) -> Any:
        written = await self._caller.call(
            params["table"],
            "update",
            key(params),
            lambda present: list(dict.fromkeys([*(present or []), params["add"]])),
            fold=lambda versions: sorted({entry for version in versions for entry in version}),
            **({"expires": params["expires"]} if "expires" in params else {}),
        )
        return {"versions": [written]}

    async def _edit(self, params: dict[str, Any]) -> None:
        requests = list(params.get("meanwhile", []))

        def change(document: dict[str, Any] | None) -> dict[str, Any]:
            with Client(self._cluster.endpoints) as other:
                for request in requests:
                    response = other.request(
                        request["method"], request["path"], request.get("json")
                    )
                    assert response.status < 300, response
            requests.clear()
            changed: dict[str, Any] = (document or {}) | params["set"]
            if name := params.get("reverse"):
                changed[name] = changed[name][::-1]
            if move := params.get("move"):
                changed[move["to"]] = changed.pop(move["from"])
            return changed

        await self._caller.call(params["table"], "update", key(params), change)

    async def _assign(self, params: dict[str, Any]) -> None:
        fields = {"number": float(params["number"])}
        await self._caller.call(params["table"], "update", key(params), lambda old: old | fields)

    async def _rewrite(self, params: dict[str, Any]) -> None:
        await self._call("update", params, lambda _: value(params))

    async def _clear(self, params: dict[str, Any]) -> Any:
        cart = await self._caller.clear(params["table"], key(params), **self._options(params))
        return {"versions": [cart]}

    async def _operate(self, params: dict[str, Any]) -> Any:
        return await self._call("operate", params, params["operation"])

    async def _apply(self, params: dict[str, Any]) -> Any:
        table = params["table"]
        handle = getattr(self._caller.client, HANDLES[SUITE["tables"][table]["reconciler"]])(table)
        view = await self._caller.apply(
            handle, key(params), params["operation"], **self._options(params)
        )
        return {"versions": [view]}

    async def _patch(self, params: dict[str, Any]) -> Any:
        return await self._call("patch", params, params["operation"])

    async def _conflicts(self, params: dict[str, Any]) -> Any:
        return {"versions": [[vars(field) for field in await self._call("conflicts", params)]]}

    async def _count(self, params: dict[str, Any]) -> Any:
        name = "set" if "set" in params else "add"
        options = {"min": params["min"]} if "min" in params else {}
        return {"versions": [await self._caller.count(params, name, key(params), **options)]}

    async def _list(self, params: dict[str, Any]) -> Any:
        options = {name: params[name] for name in params if name not in ("table", "key")}
        entries = await self._caller.all(params["table"], "list", params.get("key"), **options)
        return {"sort_keys": [entry.sort_key for entry in entries], "count": len(entries)}

    async def _batch(self, params: dict[str, Any]) -> Any:
        puts = [Put(params["table"], str(n), n) for n in range(params.get("puts", 0))]
        gets = [Get(params["table"], element) for element in params.get("gets", [])]
        responses = await self._caller.batch([*puts, *gets])
        assert [response for response in responses if isinstance(response, Rejected)] == []
        values = [response.value for response in responses[len(puts) :]]
        return {"written": len(puts), "values": values}

    async def _changes(self, params: dict[str, Any]) -> Any:
        table = params["table"]
        if table not in self._cursors:
            self._cursors[table] = await self._caller.call(table, "cursor")
        changes = await self._caller.all(table, "changes", self._cursors[table], wait=None)
        if changes:
            self._cursors[table] = changes[-1].cursor
        return {
            "keys": [change.key for change in changes if not change.deleted],
            "deleted": [change.key for change in changes if change.deleted],
        }

    async def _query(self, params: dict[str, Any]) -> Any:
        options = self._options(params)
        entries = await self._caller.all(params["table"], "query", **options)
        assert all(entry.exists != ("keys_only" in params) for entry in entries)
        options["size"] = options.pop("page", 1)
        pages = [await self._caller.call(params["table"], "query_page", **options)]
        while cursor := pages[-1].next:
            pages.append(
                await self._caller.call(params["table"], "query_page", cursor=cursor, **options)
            )
        is_consistent = entries == [entry for page in pages for entry in page]
        return {"sort_keys": [entry.sort_key for entry in entries] if is_consistent else pages}

    async def _history(self, params: dict[str, Any]) -> Any:
        table = params["table"]
        records = await self._caller.all(table, "history", "start", wait=None, page=params["page"])
        cursor = await self._caller.call(table, "history_cursor")
        assert await self._caller.all(table, "history", cursor, wait=None) == []
        return {
            "records": [
                [record.old and record.old.value, record.value, bool(record.transaction)]
                for record in records
            ]
        }

    async def _tables(self, params: dict[str, Any]) -> Any:
        return (await self._caller.call_client("tables"))[params["table"]]

    async def _request(self, params: dict[str, Any]) -> Any:
        values = params["method"], params["path"], params.get("json")
        response = await self._caller.call_client("request", *values)
        return {
            "status": response.status,
            "body": response.body.decode(errors="replace"),
            "content_type": response.headers.get("content-type"),
        }

    async def _send(self, params: dict[str, Any]) -> Any:
        requests = [self._parse_request(request) for request in params["requests"]]
        if params["via"] == "transact":
            results = await self._caller.transact(params.get("reads", []), requests)
        else:
            options = {name: params[name] for name in ["idempotency_key"] if name in params}
            results = await self._caller.call_client(params["via"], requests, **options)
        return {"results": [summarize(result) for result in results]}

    def _parse_request(self, request: dict[str, Any]) -> Any:
        [(verb, params)] = request.items()
        address, options = (params["table"], key(params)), self._options(params)
        if verb == "put":
            return Put(*address, value(params), **options)
        if verb == "operate":
            return Operate(*address, params["operation"], **options)
        return {"get": Get, "delete": Delete, "check": Check}[verb](*address, **options)

    async def _kill(self, name: str) -> None:
        await asyncio.to_thread(self._cluster.kill, name)

    async def _start(self, name: str) -> None:
        await asyncio.to_thread(self._cluster.start, name)

    async def _pause(self, name: str) -> None:
        self._cluster.pause(name)

    async def _resume(self, name: str) -> None:
        self._cluster.resume(name)
        self._has_waited = True

    async def _wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        self._has_waited = True


def differences(expected: dict[str, Any], result: Any) -> str:
    """Describes how the result differs from the expectation. Returns "" if they match."""
    for name, value_ in expected.items():
        versions = result.get("versions", [])
        if name in ("json", "text"):
            matches = versions == [value_]
        elif name == "base64":
            matches = versions == [base64.b64decode(value_)]
        elif name == "absent":
            matches = versions == []
        elif name == "expires":
            matches = result[name] == parse_timestamp(value_)
        elif name == "siblings":
            matches = sorted(versions) == sorted(value_)
        elif name == "entries":
            matches = [len(version) for version in versions] == [value_]
        else:
            matches = result.get(name) == value_
        if not matches:
            return f"expected {name} to be {value_!r}, got {result!r}"
    return ""


def summarize(result: Item | str | Rejected) -> Any:
    """Converts the result of one request to an element of `results`."""
    if isinstance(result, Written):
        return result.warning.split(":")[0] or "written"
    if isinstance(result, str):
        return "written"
    return result.code if isinstance(result, Rejected) else result.value


def key(params: dict[str, Any]) -> Any:
    partition = data(params["key"])
    return (partition, data(params["sort"])) if "sort" in params else partition


def data(params: Any) -> str | bytes:
    """Decodes a string, code units given as `{"utf16": ...}`, or bytes as `{"base64": ...}`."""
    if isinstance(params, dict) and "utf16" in params:
        return "".join(map(chr, params["utf16"]))
    return base64.b64decode(params["base64"]) if isinstance(params, dict) else params


def value(params: dict[str, Any]) -> Any:
    if "base64" in params:
        return base64.b64decode(params["base64"])
    return data(params["text"]) if "text" in params else params["json"]
