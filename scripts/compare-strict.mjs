#!/usr/bin/env node
// What transactions and indexes cost beside a put and a list, on three nodes.
//
//   cargo build --release --features jemalloc && scripts/compare-strict.mjs target/release/kinfold
//
// Values have 900 bytes; 32 requests are under way at a time, each at the node that leads its first item. Each
// put in the table with an index moves its entry. Meanwhile one more client measures how far that is behind.

import { setTimeout as sleep } from "node:timers/promises";
import { ask, compare, kinfold } from "./comparing.mjs";

const { members, first, tell, leaders } = await kinfold(process.argv[2] ?? "target/release/kinfold");
await tell("PUT", "tables/indexed", '{"consistency":"strict","indexes":{"by":"/by"}}');
await tell("PUT", "tables/sorted", '{"consistency":"strict","sort_keys":true,"indexes":{"by":"/by"}}');
const urls = { strict: await leaders("strict"), indexed: await leaders("indexed") };
const JSON_TYPE = { "content-type": "application/json" };
const text = "v".repeat(870);
let count = 0;
const write = (url, path, by) => ask("PUT", `${url}/v1/tables/${path}`, JSON.stringify({ by, text }), JSON_TYPE);
const put = (table) => (key) => write(urls[table].get(key), `${table}/items/${key}`, count++);
const transact = (key) => {
  const requests = [key, `${key}+`].map((it) => ({ put: { table: "strict", partition_key: it, value: { text } } }));
  return ask("POST", `${urls.strict.get(key)}/v1/transaction`, JSON.stringify({ requests }), JSON_TYPE);
};

const behind = [];
let watching = null;
async function watch() {
  const by = `watched${count++}`;
  await write(first, "indexed/items/watched", by);
  const begun = performance.now();
  while ((await tell("GET", `tables/indexed/indexes/by/%22${by}%22?keys_only=true`)).items.length === 0) {
    await sleep(20);
  }
  behind.push(performance.now() - begun);
  watching = null;
}
const putWatched = (key) => {
  watching ??= watch();
  return put("indexed")(key);
};

await compare([
  { name: "put", members, request: put("strict") },
  { name: "transaction of two puts", members, request: transact },
  { name: "put with one index", members, request: putWatched },
]);
await watching;
console.log(`the index was ${Math.max(...behind).toFixed(0)} ms behind at most, in ${behind.length} looks`);

for (let number = 0; number < 100; number++) await write(first, `sorted/items/one/${number}`, "one");
const page = (path) => () => ask("GET", `${first}/v1/tables/sorted/${path}?keys_only=true&limit=100`);
await sleep(1000);
await compare([
  { name: "list of 100 keys", members, request: page("items/one") },
  { name: "lookup of 100 keys", members, request: page("indexes/by/%22one%22") },
]);
process.exit(0);
