// Runs the shared conformance cases against three nodes. See clients/README.md.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

import {
  type BatchRequest,
  Client,
  type Item,
  type Key,
  type KeyPart,
  PreconditionFailed,
  Rejected,
  type Written,
} from "../src/index.js";
import { type Cluster, eventually, startCluster, tables } from "./cluster.js";

type Bytes = string | { base64: string } | { utf16: number[] };

interface Call {
  table: string;
  key?: Bytes;
  sort?: Bytes;
  json?: unknown;
  text?: Bytes;
  base64?: string;
  number?: string;
  expires?: string;
  operation?: unknown;
  idempotency_key?: string;
  if_absent?: true;
  if_match?: string;
  keep?: string;
  add?: string | number;
  set?: number | object;
  meanwhile?: Call[];
  move?: { from: string; to: string };
  min?: number;
  page?: number;
  prefix?: string;
  start?: string;
  end?: string;
  reverse?: boolean | string;
  puts?: number;
  gets?: string[];
  return_item?: true;
  index?: string;
  value?: string | number | boolean;
  method?: "GET" | "PUT" | "PATCH" | "POST" | "DELETE";
  path?: string;
  via?: "batch" | "atomic_batch" | "transact";
  reads?: Call[];
  requests?: Record<string, Call>[];
}

interface Expectation {
  is?: string;
  after?: string;
  expires?: string | null;
  json?: unknown;
  text?: string;
  base64?: string;
  absent?: boolean;
  siblings?: unknown[];
  entries?: number;
  conflicts?: number;
  body?: string;
  content_type?: string;
  sort_keys?: string[];
  count?: number;
  written?: number;
  values?: unknown[];
  keys?: string[];
  deleted?: string[];
}

type Verb =
  | "get"
  | "put"
  | "delete"
  | "update"
  | "edit"
  | "assign"
  | "rewrite"
  | "clear"
  | "apply"
  | "operate"
  | "count"
  | "list"
  | "batch"
  | "changes"
  | "patch"
  | "conflicts"
  | "explain"
  | "hot_keys"
  | "yjs"
  | "yjs_token"
  | "query"
  | "history"
  | "send"
  | "tables"
  | "request";

type Step = { [verb in Verb]?: Call } & {
  kill?: string;
  start?: string;
  pause?: string;
  resume?: string;
  wait?: number;
  times?: number;
  done?: number;
  within?: number;
  eventually?: true;
  gives?: Expectation;
  fails?: string;
  invalid?: string;
};

interface Cases {
  tables: Record<string, Record<string, unknown>>;
  cases: { name: string; steps: Step[] }[];
}

const casesUrl = new URL("../../cases.json", import.meta.url);
const { tables: definitions, cases } = JSON.parse(readFileSync(casesUrl, "utf8")) as Cases;

let cluster: Cluster;
let client: Client;
const cursors = new Map<string, string>();
/** Results saved by `keep`, by name. */
const saved = new Map<string, Written | Item<unknown>>();
/** Arguments of an action that are not options of the client. */
const POSITIONAL = "table key sort json text base64 operation keep return_item index value".split(
  " ",
);
/** The client's method that returns the handle for each data type. */
const HANDLES = {
  "or-cart": "cart",
  "pn-counter": "counter",
  counter: "counter",
  "or-set": "set",
  "lww-map": "map",
} as const;

before(async () => {
  cluster = await startCluster(3, tables(definitions));
  client = new Client(cluster.urls);
});
after(() => cluster?.stop());

for (const { name, steps } of cases) {
  test(name, async () => {
    for (const step of steps) {
      const label = JSON.stringify(step);
      if (step.eventually) {
        await eventually(label, async () =>
          isDeepStrictEqual(await run(step, ""), expected(step.gives ?? {})),
        );
        continue;
      }
      if (step.invalid !== undefined) {
        const isInvalid = (error: Error) =>
          !(error instanceof Rejected) && error.message.includes(`${step.invalid}`);
        await assert.rejects(run(step, ""), isInvalid, label);
        continue;
      }
      const times = step.times ?? 1;
      const runs = Array.from({ length: times }, (_, index) =>
        run(step, times > 1 ? `${index}` : ""),
      );
      if (step.fails !== undefined) {
        const outcomes = await Promise.allSettled(runs);
        const errors = outcomes.flatMap((outcome) =>
          outcome.status === "rejected" ? [outcome.reason] : [],
        );
        assert.equal(errors.length, times - (step.done ?? 0), label);
        for (const error of errors) {
          assert.ok(error instanceof Rejected && error.code === step.fails, `${label}: ${error}`);
          if (step.gives) checkCurrentItem(error, step.gives, label);
        }
        continue;
      }
      const timeout = AbortSignal.timeout((step.within ?? 600) * 1_000);
      const timedOut = once(timeout, "abort").then(() => assert.fail(`timed out: ${label}`));
      for (const actual of await Promise.race([Promise.all(runs), timedOut])) {
        const { is, after, ...gives } = step.gives ?? {};
        if (Object.keys(gives).length > 0) assert.deepEqual(actual, expected(gives), label);
      }
    }
  });
}

test("a missing sort key error shows the key syntax", async () => {
  const orders = client.table("orders");
  for (const call of [
    () => orders.get("ada"),
    () => orders.put("ada", 1),
    () => orders.delete("ada"),
    () => orders.operate("ada", { add: 1 }),
    () => client.batch([{ put: { table: "orders", key: "ada", value: 1 } }]),
  ]) {
    await assert.rejects(call, /^Rejected: [^{]*like \["ada", "0001"\][^{]*$/);
  }
});

test("every write stores a binary value as its bytes", async () => {
  const [table, key, locks] = ["locks", "binary", client.table("locks")];
  const padded = Uint8Array.of(9, 9, 0, 255, 9);
  const bytes = padded.slice(2, 4);
  const shared = new SharedArrayBuffer(2);
  new Uint8Array(shared).set(bytes);
  const views = [new DataView(padded.buffer, 2, 2), new Uint16Array(padded.buffer, 2, 1)];
  const image = new File([bytes], "a.png", { type: "image/png" });
  const writes: ((value: unknown) => Promise<unknown>)[] = [
    (value) => locks.put(key, value),
    (value) => locks.putAndGet(key, value),
    (value) => locks.update(key, () => value),
    (value) => client.batch([{ put: { table, key, value } }]),
    (value) => client.atomicBatch([{ put: { table, key, value } }]),
    (value) => client.transact((t) => t.get(table, key).then(() => t.put(table, key, value))),
    (body) => client.request("PUT", `/v1/tables/${table}/items/${key}`, { body }),
  ];
  for (const write of writes) {
    for (const value of [bytes.buffer, shared, ...views, new Blob([bytes]), image]) {
      await locks.put(key, Uint8Array.of(1));
      await write(value);
      const item = await locks.get(key);
      const type = value === image ? "image/png" : "application/octet-stream";
      assert.deepEqual([item.value, item.contentType], [bytes, type], `${write} of ${value}`);
    }
  }
});

test("an operation can be any binary value", async () => {
  // A Yjs update that inserts "a" into the text "t".
  const update = Uint8Array.of(1, 1, 1, 0, 4, 1, 1, 116, 1, 97, 0);
  const docs = client.table("docs");
  await docs.operate("buffer", update.buffer);
  await client.batch([{ operate: { table: "docs", key: "blob", operation: new Blob([update]) } }]);
  for (const room of ["buffer", "blob"]) assert.deepEqual(await docs.yjsDocument(room), update);
});

test("a value that is not UTF-8 has no text, in a scan too", async () => {
  const orders = client.table("orders");
  const utf16 = Uint8Array.of(97, 0);
  await orders.put(["charsets", "a"], utf16, { contentType: "text/plain; charset=utf-16le" });
  await orders.put(["charsets", "b"], Uint8Array.of(252), { contentType: "text/plain" });
  const { entries } = await orders.page("charsets");
  assert.deepEqual(
    entries.map(({ value }) => value),
    [utf16, Uint8Array.of(252)],
  );
  for (const entry of entries) assert.throws(() => entry.text, /not UTF-8/);
});

test("an oversized value does not fail the batch", async () => {
  await client.makeTable("roomy", { reconciler: "lww", max_value_bytes: "16MiB" });
  const put = (table: string, key: string, mebibytes: number) => ({
    put: { table, key, value: new Uint8Array(mebibytes * 1024 * 1024) },
  });
  const responses = await client.batch([
    put("profiles", "before", 0),
    put("profiles", "large", 2),
    put("profiles", "larger", 3),
    put("roomy", "huge", 13),
    put("profiles", "after", 0),
  ]);
  const codes = responses.map((response) => (response instanceof Rejected ? response.code : ""));
  assert.deepEqual(codes, ["", "too_large", "too_large", "", ""]);
  assert.ok((await client.table("profiles").get("after")).exists);
  assert.equal((await client.table<Uint8Array>("roomy").get("huge")).value?.length, 13 << 20);
  await client.dropTable("roomy");
  await client.dropTable("roomy");
  await assert.rejects(client.table("roomy").get("huge"), { code: "no_such_table" });
});

test("pagination works in both directions", async () => {
  const orders = client.table<string>("orders");
  const numbers = Array.from({ length: 10 }, (_, index) => `0${index}`);
  await Promise.all(numbers.map((number) => orders.put(["pages", number], number)));
  for (const reverse of [false, true]) {
    const expected = reverse ? numbers.slice(1, 9).reverse() : numbers.slice(1, 9);
    const fetchPage = async (cursor?: string) => {
      const options = { start: "01", end: "09", reverse, size: 3, cursor };
      const { entries, ...cursors } = await orders.page("pages", options);
      return { ...cursors, values: entries.map(({ value }) => value) };
    };
    const first = await fetchPage();
    const second = await fetchPage(first.next);
    const third = await fetchPage(second.next);
    assert.deepEqual(
      [first, second, third].flatMap(({ values }) => values),
      expected,
    );
    assert.deepEqual([first.previous, third.next], [undefined, undefined]);
    const back = await fetchPage(third.previous);
    assert.deepEqual(back.values, second.values);
    const start = await fetchPage(back.previous);
    assert.deepEqual([start.values, start.previous], [first.values, undefined]);
    const forward = await fetchPage(start.next);
    assert.deepEqual(forward.values, second.values);
    assert.deepEqual((await fetchPage(forward.next)).values, third.values);
  }
  assert.equal((await orders.page(undefined, { size: 4 })).entries.length, 4);
});

/** Checks the current item that a failed precondition reports. */
function checkCurrentItem(error: Rejected, gives: Expectation, label: string): void {
  assert.ok(error instanceof PreconditionFailed, label);
  checkVersion(error, gives);
  const { is, after, ...rest } = gives;
  if (Object.keys(rest).length === 0) return;
  assert.ok(error.item, label);
  assert.deepEqual(actual(error.item.versions, rest), expected(rest), label);
}

function checkVersion(
  { etag, version }: Pick<Written, "etag" | "version">,
  gives: Expectation,
): void {
  if (gives.is) {
    const other = saved.get(gives.is);
    assert.deepEqual([etag, version], [other?.etag, other?.version]);
  }
  if (gives.after) {
    const before = saved.get(gives.after);
    assert.ok((version ?? 0) > (before?.version ?? 0));
    assert.notEqual(etag, before?.etag);
  }
}

/** Checks a result's ETag and version, and saves them if the step has `keep`. */
function keep<W extends Item<unknown> | Written>(
  outcome: W,
  { keep }: Call,
  gives: Expectation = {},
): W {
  if (keep) saved.set(keep, outcome);
  checkVersion(outcome, gives);
  return outcome;
}

/** Executes a step and returns its result in the format of `expected`. */
async function run(step: Step, suffix: string): Promise<unknown> {
  if (step.kill) return cluster.node(step.kill).kill();
  if (step.pause) return cluster.node(step.pause).pause();
  if (step.resume) return cluster.node(step.resume).resume();
  if (step.start) return cluster.node(step.start).start();
  if (step.wait) return sleep(step.wait * 1000);
  const [verb, call] = Object.entries(step)[0] as [Verb, Call];
  const lists = client.table<string[]>(call.table);
  const table = client.table(call.table);
  const { expires } = call;
  switch (verb) {
    case "get": {
      const item = await table.get(keyIn(call), { ifNoneMatch: undefined, ...optionsIn(call) });
      if (!item) return "unchanged";
      const { versions, expires } = keep(item, call, step.gives);
      if (step.gives?.expires !== undefined) return expires?.getTime();
      if (step.gives?.conflicts !== undefined) return item.conflicts;
      return actual(versions, step.gives);
    }
    case "put": {
      const options = { ...optionsIn(call), version: true } as const;
      if (call.return_item)
        return actual(
          (await table.putAndGet(keyIn(call), valueIn(call), options)).versions,
          step.gives,
        );
      const { warning = "" } = keep(
        await table.put(keyIn(call), valueIn(call), options),
        call,
        step.gives,
      );
      return warning.split(":")[0];
    }
    case "delete":
      return table.delete(keyIn(call), optionsIn(call));
    case "update":
      return lists.update(keyIn(call), (value = []) => withEntry(value, call.add + suffix), {
        fold: union,
        expires,
      });
    case "edit":
      return edit(call);
    case "assign":
      return table.update(keyIn(call), (old) => ({
        ...(old as object),
        number: Number(call.number),
      }));
    case "rewrite":
      return table.update(keyIn(call), () => valueIn(call), optionsIn(call));
    case "clear":
      return client.cart(call.table).clear(keyIn(call), optionsIn(call));
    case "apply": {
      const method = HANDLES[definitions[call.table]?.reconciler as keyof typeof HANDLES];
      const operations = call.operation as never[];
      return client[method](call.table).apply(keyIn(call), operations, optionsIn(call));
    }
    case "conflicts":
      return table.conflicts(keyIn(call));
    case "patch":
    case "operate": {
      const item = await table[verb](keyIn(call), call.operation, optionsIn(call));
      return keep(item, call, step.gives).value;
    }
    case "count": {
      const counter = client.counter(call.table);
      const { set, add, min } = call;
      if (set === undefined) return counter.add(keyIn(call), Number(add));
      return counter.set(keyIn(call), Number(set), { min });
    }
    case "explain":
      return (await table.explain(keyIn(call))).status;
    case "hot_keys":
      return (await table.hotKeys(optionsIn(call))).keys.map((key) => [
        [...Buffer.from(key.partitionKey)],
        key.readsPerSecond > 0,
        key.writesPerSecond > 0,
      ]);
    case "yjs":
      if (call.base64) await table.yjsApply(`${call.key}`, Buffer.from(call.base64, "base64"));
      return table.yjsDocument(`${call.key}`);
    case "yjs_token": {
      const token = await table.yjsToken(`${call.key}`, "read", { expires });
      return (await client.request("GET", call.path + token)).status;
    }
    case "tables":
      return (await client.tables())[call.table]?.reconciler;
    case "request": {
      const { status, headers, body } = await request(call);
      if (step.gives?.body) return Buffer.from(body).toString();
      return step.gives?.content_type ? headers.get("content-type") : status;
    }
    case "history":
      return history(call);
    case "send":
      return (await send(call)).map(summarize);
    case "query":
    case "list":
      return list(call, step.gives);
    case "batch":
      return batch(call);
    case "changes":
      return changes(call.table, step.gives);
  }
}

function request({ method = "GET", path = "", json }: Call) {
  return client.request(method, path, { body: json });
}

function edit(call: Call): Promise<unknown> {
  const requests = [...(call.meanwhile ?? [])];
  return client.table<Record<string, unknown>>(call.table).update(keyIn(call), async (document) => {
    for (const other of requests.splice(0)) assert.ok((await request(other)).status < 300);
    const changed: Record<string, unknown> = { ...document, ...(call.set as object) };
    if (typeof call.reverse === "string") (changed[call.reverse] as unknown[]).reverse();
    if (!call.move) return changed;
    const { [call.move.from]: moved, ...rest } = changed;
    return { ...rest, [call.move.to]: moved };
  });
}

function actual(versions: readonly unknown[], gives: Expectation = {}): unknown {
  if (gives.siblings) return [...versions].map((value) => JSON.stringify(value)).sort();
  assert.ok(versions.length < 2, `there are ${versions.length} versions`);
  return gives.entries === undefined ? versions[0] : (versions[0] as unknown[]).length;
}

async function list(call: Call, gives: Expectation = {}): Promise<unknown> {
  const table = client.table(call.table);
  const partition = call.key === undefined ? undefined : bytes(call.key);
  const entries = call.index
    ? table.query(call.index, call.value, optionsIn(call))
    : table.list(partition, optionsIn(call));
  const keys: unknown[] = [];
  for await (const { sortKey, exists } of entries) {
    assert.equal(exists, !("keys_only" in call));
    keys.push(sortKey);
  }
  return gives.count === undefined ? keys : keys.length;
}

async function batch({ table, puts, gets = [] }: Call): Promise<unknown> {
  if (puts === undefined) {
    const responses = await client.batch(gets.map((key) => ({ get: { table, key } })));
    return responses.map((response) =>
      response instanceof Rejected ? response : (response.value ?? null),
    );
  }
  const requests = Array.from({ length: puts }, (_, index) => ({
    put: { table, key: `${index}`, value: index },
  }));
  const responses = await client.batch(requests);
  return responses.filter((response) => !(response instanceof Rejected)).length;
}

/** Returns an action's options in camel case, with the saved results that they name. */
function optionsIn(call: Call): object {
  const options = Object.entries(call).filter(([name]) => !POSITIONAL.includes(name));
  return Object.fromEntries(
    options.map(([name, value]) => [
      name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()),
      name === "context"
        ? saved.get(value)
        : name.endsWith("_match")
          ? saved.get(value)?.etag
          : value,
    ]),
  );
}

async function send({ via, reads = [], requests = [], idempotency_key }: Call) {
  const parsed = requests.flatMap(Object.entries).map(([verb, call]) => ({
    [verb]: {
      table: call.table,
      key: keyIn(call),
      ...optionsIn(call),
      ...(verb === "put" && { value: valueIn(call), version: true }),
      ...(verb === "operate" && { operation: call.operation }),
    },
  })) as Exclude<BatchRequest, { get: object }>[];
  if (via === "batch") return client.batch(parsed);
  if (via === "atomic_batch")
    return client.atomicBatch(parsed, { idempotencyKey: idempotency_key });
  const writes = await client.transact(async (transaction) => {
    for (const read of reads) await transaction.get(read.table, keyIn(read));
    return parsed.map((request) => transaction.write(request));
  });
  return writes.map(({ result }) => result);
}

/** Converts the result of one request to an element of `results`. */
function summarize(result: string | Item<unknown> | Written | Rejected): unknown {
  if (typeof result === "string") return "written";
  if (result instanceof Rejected) return result.code;
  return "value" in result ? (result.value ?? null) : (result.warning?.split(":")[0] ?? "written");
}

async function history(call: Call): Promise<unknown> {
  const table = client.table(call.table);
  const records: unknown[] = [];
  for await (const record of table.history({ cursor: "start", page: call.page })) {
    records.push([record.old?.value ?? null, record.value ?? null, Boolean(record.transaction)]);
  }
  assert.ok((await table.history({ cursor: await table.historyCursor() }).next()).done);
  return records;
}

async function changes(name: string, gives: Expectation = {}): Promise<unknown> {
  const table = client.table(name);
  const seen = { keys: new Set<Key>(), deleted: new Set<Key>() };
  let cursor = cursors.get(name) ?? (await table.cursor());
  const expectedCount = (gives.keys ?? gives.deleted ?? []).length;
  // The change feed reads from one primary, which may lag.
  const longPoll = { wait: "30s", signal: AbortSignal.timeout(60_000) };
  for await (const change of table.changes({ cursor, ...(expectedCount > 0 ? longPoll : {}) })) {
    seen[change.deleted ? "deleted" : "keys"].add(change.key);
    cursor = change.cursor;
    if (seen.keys.size + seen.deleted.size === expectedCount) break;
  }
  cursors.set(name, cursor);
  return { keys: [...seen.keys].sort(), deleted: [...seen.deleted].sort() };
}

function expected(gives: Expectation): unknown {
  if ("unchanged" in gives) return "unchanged";
  if (gives.absent) return undefined;
  if (gives.expires !== undefined) return gives.expires ? Date.parse(gives.expires) : undefined;
  if (gives.base64 !== undefined) return new Uint8Array(Buffer.from(gives.base64, "base64"));
  if (gives.siblings) return gives.siblings.map((value) => JSON.stringify(value)).sort();
  if (gives.keys || gives.deleted) {
    return { keys: gives.keys?.sort() ?? [], deleted: gives.deleted?.sort() ?? [] };
  }
  return Object.values(gives)[0];
}

function withEntry(list: string[], entry: string): string[] {
  return list.includes(entry) ? list : [...list, entry];
}

function union(lists: string[][]): string[] {
  return [...new Set(lists.flat())].sort();
}

function keyIn({ key = "", sort }: Call): Key {
  return sort === undefined ? bytes(key) : [bytes(key), bytes(sort)];
}

function valueIn({ json, text, base64 }: Call): unknown {
  if (text !== undefined) return bytes(text);
  return base64 === undefined ? json : bytes({ base64 });
}

function bytes(encoded: Bytes): KeyPart {
  if (typeof encoded === "string") return encoded;
  return "utf16" in encoded
    ? String.fromCharCode(...encoded.utf16)
    : new Uint8Array(Buffer.from(encoded.base64, "base64"));
}
