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

  const strict = { consistency: "strict" };
  await assert.rejects(client.makeTable("ledger", strict), /reset history, index a, index b/);
  await client.makeTable("ledger", strict, { confirm: true });
  assert.equal((await client.tables()).ledger?.history, undefined);
  assert.match(String(warn.mock.calls.at(-1)?.arguments), /fewer nodes than replicas/);
});

test("errors explain whether the table has sort keys", async () => {
  for (const options of [{}, { prefix: "p" }]) {
    await assert.rejects(client.table("plain").list("a", options).next(), /no sort keys: use get/);
  }
  await assert.rejects(client.table("sorted").put("a", 1), /pass \[partition key, sort key\]/);
});

test("update writes back the digits of 64-bit ids, or nothing", async () => {
  type Row = { id: number; name: string };
  const table = client.table<Row[]>("plain");
  // JavaScript reads both ids as the same number.
  const [ada, bob] = [
    '{"id":9007199254740992,"name":"Ada"}',
    '{"id":9007199254740993,"name":"Bob"}',
  ];
  const rename = (row: Row) => ({ ...row, name: row.name.toUpperCase() });
  const changes: [(rows: Row[]) => Row[], string | undefined][] = [
    [(rows) => rows.slice(1), `[${bob}]`],
    [(rows) => [...rows, { id: 1, name: "Eve" }], `[${ada},${bob},{"id":1,"name":"Eve"}]`],
    [
      (rows) => rows.map((row, at) => (at ? rename(row) : row)),
      `[${ada},${bob.replace("Bob", "BOB")}]`,
    ],
    [(rows) => rows.map(rename).reverse(), undefined],
  ];
  for (const [index, [change, expected]] of changes.entries()) {
    const [key, stored] = [`rows${index}`, `[${ada},${bob}]`];
    await client.table("plain").put(key, stored, { contentType: "application/json" });
    const update = table.update(key, (rows = []) => change(rows));
    await (expected ? update : assert.rejects(update, /9007199254740992 and 9007199254740993/));
    assert.equal((await table.get(key)).text, expected ?? stored);
  }
});

test("update writes a JSON string as JSON", async () => {
  const table = client.table<string>("plain");
  await table.put("code", '"12"', { contentType: "application/json" });
  await table.update("code", (code) => `${code}3`);
  assert.equal((await table.get("code")).text, '"123"');
});

test("a transaction keeps the digits that it has read", async () => {
  await client.makeTable("exact", { consistency: "strict" });
  const table = client.table("exact");
  await table.put("ada", '{"id":9007199254740993}', { contentType: "application/json" });
  await client.transact(async (transaction) => {
    const { value } = await transaction.get<object>("exact", "ada");
    transaction.put("exact", "ada", { ...value, seen: true });
  });
  assert.equal((await table.get("ada")).text, '{"id":9007199254740993,"seen":true}');
});
