// Tests table management, and errors that depend on a table's definition, against a real node.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { fileURLToPath } from "node:url";

import { startNode } from "../testing.js";

process.env.KINFOLD_BIN ??= fileURLToPath(
  new URL("../../../target/debug/kinfold", import.meta.url),
);
const { client, stop } = await startNode({ tables: { plain: {}, sorted: { sort_keys: true } } });
after(stop);

test("ensureTable keeps what makeTable resets", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  await client.ensureTable("ledger", { consistency: "strict", max_value_bytes: null });
  await client.ensureTable("ledger", { history: "7d", changes: "1d", indexes: { a: "/a" } });
  await client.ensureTable("ledger", { changes: null, indexes: { b: "/b" } });
  const { ledger = {} } = await client.tables();
  assert.ok(ledger.history && !ledger.changes);
  assert.deepEqual(Object.keys(ledger.indexes as object), ["a", "b"]);

  await client.makeTable("ledger", { consistency: "strict" });
  assert.match(String(warn.mock.calls.at(-1)?.arguments), /history, indexes/);
});

test("errors explain whether the table has sort keys", async () => {
  for (const options of [{}, { prefix: "p" }]) {
    await assert.rejects(client.table("plain").list("a", options).next(), /no sort keys: use get/);
  }
  await assert.rejects(client.table("sorted").put("a", 1), /pass \[partition key, sort key\]/);
});

test("update does not write back a rounded number", async () => {
  const table = client.table<Record<string, unknown>>("plain");
  const put = (key: string, text: string) =>
    client.table("plain").put(key, text, { contentType: "application/json" });
  for (const number of ["9007199254740993", "-0.12345678901234567890123"]) {
    await put(number, `{"id":${number}}`);
    await assert.rejects(
      table.update(number, (value) => ({ ...value, seen: true })),
      new RegExp(`stored number ${number}`),
    );
    assert.equal((await table.get(number)).text, `{"id":${number}}`);
    assert.deepEqual(await table.update(number, () => ({ id: 1 })), { id: 1 });
  }
  await put("exact", '{"a":"9007199254740993","b":1.2500000000000000000,"c":0.30000000000000004}');
  assert.equal((await table.update("exact", (value) => ({ ...value }))).b, 1.25);
});
