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
