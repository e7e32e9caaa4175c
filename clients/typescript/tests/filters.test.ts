// Tests filters and counts against real nodes.

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { Client, type Entry, type Rejected } from "../src/index.js";
import { eventually, startCluster, tables } from "./cluster.js";

const NOTES = ["it's", 'a "b"', "1+1", "1 1", "a&b=c", "100%", "%41", "Zürich 🛒", "?", "' OR 'a"];
/** Pairs that JavaScript reads as the same number. */
const INTEGERS = ["9223372036854775808", "9223372036854775809"];
const DECIMALS = ["0.1", "0.10000000000000000001"];
const LARGE = { filter: "value.total >= ? AND value.city = ?", params: [20, "Graz"] };
const LARGE_KEYS = ["20", "22", "24", "26", "28"];

const indexes = { by_city: ["/city", "/total"], by_total: { keys: ["/total"], within: true } };
const cluster = await startCluster(
  3,
  tables({
    eventual: { reconciler: "lww", sort_keys: true },
    strict: { consistency: "strict", sort_keys: true, indexes },
    plain: {},
  }),
);
after(() => cluster.stop());
const client = new Client(cluster.nodes.map(({ url }) => url));
const [eventual, strict] = [client.table("eventual"), client.table("strict")];

// Ada has 30 orders, the even ones in Graz. Bob has the special values.
for (const table of [eventual, strict]) {
  for (let total = 0; total < 30; total++) {
    const city = total % 2 ? "Linz" : "Graz";
    await table.put(["ada", String(total).padStart(2, "0")], { total, city });
  }
  for (const note of NOTES) await table.put(["bob", note], { note });
  for (const digits of [...INTEGERS, ...DECIMALS]) {
    await table.put(["bob", digits], { note: JSON.rawJSON(digits) });
  }
}
await eventually("the global index has all items", async () => {
  return (await sortKeys(strict.query("by_city", "Graz"))).length === 15;
});

function sortKeys(entries: AsyncIterable<Entry<unknown>> | Entry<unknown>[]) {
  return Array.fromAsync(entries, ({ sortKey }) => sortKey);
}

for (const table of [eventual, strict]) {
  test(`${table.name}: scans and range queries return only matches`, async () => {
    const scanned = await sortKeys(table.list(undefined, { ...LARGE, page: 2 }));
    assert.deepEqual(scanned.sort(), LARGE_KEYS);
    const options = { ...LARGE, end: "28", reverse: true, keysOnly: true };
    const entries = await Array.fromAsync(table.list("ada", options));
    assert.deepEqual(await sortKeys(entries), ["26", "24", "22", "20"]);
    assert.ok(entries.every(({ versions }) => versions.length === 0));
    assert.deepEqual(await sortKeys(table.list(undefined, { filter: "sort_key = '07'" })), ["07"]);
  });

  test(`${table.name}: an empty last page leads back`, async () => {
    const page = (cursor?: string) => {
      return table.page("ada", { filter: "value.total < 4", size: 2, cursor });
    };
    const empty = await page((await page((await page()).next)).next);
    assert.deepEqual(empty.entries, []);
    const last = await page(empty.previous);
    assert.deepEqual([await sortKeys(last.entries), last.next], [["02", "03"], undefined]);
    assert.deepEqual(await sortKeys((await page(last.previous)).entries), ["00", "01"]);
  });

  test(`${table.name}: pages have only matches in both directions`, async () => {
    const page = (cursor?: string) => table.page("ada", { ...LARGE, size: 3, cursor });
    const first = await page();
    const second = await page(first.next);
    assert.deepEqual(await sortKeys(first.entries), LARGE_KEYS.slice(0, 3));
    assert.deepEqual(await sortKeys(second.entries), LARGE_KEYS.slice(3));
    assert.equal(second.next, undefined);
    assert.deepEqual(await sortKeys((await page(second.previous)).entries), LARGE_KEYS.slice(0, 3));
  });

  test(`${table.name}: params arrive exactly`, async () => {
    const find = (note: unknown) =>
      sortKeys(table.list("bob", { filter: "value.note = ?", params: [note] }));
    for (const note of NOTES) assert.deepEqual(await find(note), [note]);
    for (const digits of INTEGERS) assert.deepEqual(await find(BigInt(digits)), [digits]);
    for (const digits of DECIMALS) assert.deepEqual(await find(JSON.rawJSON(digits)), [digits]);
    await assert.rejects(find(undefined), /cannot represent undefined/);
    assert.equal(await table.count(undefined, { filter: "value.note IN ['1+1', 'a&b=c']" }), 2);
  });

  test(`${table.name}: count counts a table or a range`, async () => {
    const total = 30 + NOTES.length + INTEGERS.length + DECIMALS.length;
    assert.equal(await table.count(), total);
    const half = (segment: string) => table.count(undefined, { segment });
    assert.equal((await half("1/2")) + (await half("2/2")), total);
    assert.equal(await table.count(undefined, LARGE), 5);
    assert.equal(await table.count("ada", { prefix: "1" }), 10);
    assert.equal(await table.count("ada", { ...LARGE, start: "22", end: "28" }), 3);
    assert.equal(await table.count("absent"), 0);
    await assert.rejects(table.count("ada", { signal: AbortSignal.abort() }), /abort/);
  });

  test(`${table.name}: an invalid filter is rejected`, async () => {
    const isAboutFilter = ({ code, detail }: Rejected) =>
      code === "bad_request" && !/sort keys|allowed parameters/.test(detail);
    for (const options of [
      { filter: "value.total >" },
      { filter: "total > 1" },
      { filter: "value.total > ?" },
      { params: [1] },
    ]) {
      await assert.rejects(table.list("ada", options).next(), isAboutFilter);
      await assert.rejects(table.count("ada", options), isAboutFilter);
    }
  });
}

test("index queries return only matches", async () => {
  const entries = strict.query("by_city", "Graz", { ...LARGE, page: 2 });
  assert.deepEqual(await sortKeys(entries), LARGE_KEYS);
  const options = { ...LARGE, partitionKey: "ada", size: 3 };
  const first = await strict.queryPage("by_total", undefined, options);
  const second = await strict.queryPage("by_total", undefined, { ...options, cursor: first.next });
  assert.deepEqual(await sortKeys(first.entries), LARGE_KEYS.slice(0, 3));
  assert.deepEqual(await sortKeys(second.entries), LARGE_KEYS.slice(3));
});

test("count counts the items in an index", async () => {
  const graz = { index: "by_city", value: "Graz" };
  assert.equal(await strict.count(undefined, graz), 15);
  assert.equal(await strict.count(undefined, { ...graz, ...LARGE, end: 24 }), 2);
  assert.equal(await strict.count("ada", { index: "by_total", start: 25 }), 5);
  await assert.rejects(strict.count(undefined, { value: "Graz" } as object), /option "value"/);
});

test("a count of a partition key needs sort keys", async () => {
  assert.equal(await client.table("plain").count(), 0);
  await assert.rejects(client.table("plain").count("ada", LARGE), /has no sort keys/);
});
