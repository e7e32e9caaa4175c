// Compares merges and data types with plain puts and gets, with the closest Redis commands, and with PostgreSQL's
// `jsonb`. Writes carry an idempotency key, as those of the client libraries do, and do not request the new value.
// Reads repeat, so caches apply.

import { createHash } from "node:crypto";

import { roundRobin, send } from "./http.mjs";
import { FAILED, drain, measureRounds, median } from "./measure.mjs";
import { startPostgres } from "./postgres.mjs";
import { findProgram, findRedis, startDefaultNodes, startRedis } from "./systems.mjs";

const CONFIG = `[tables]
raw = {}
lww = { reconciler = "lww" }
baskets = { reconciler = "cart-union" }
counts = { reconciler = "pn-counter" }
carts = { reconciler = "or-cart" }
sets = { reconciler = "or-set" }
maps = { reconciler = "lww-map" }
stock = { reconciler = "counter", consistency = "strict" }
`;
/** Earlier releases lack this data type. */
const DOCUMENTS_CONFIG = 'documents = { reconciler = "json" }\n';
const SHORT_RUN = { rounds: 3, durationMs: 1000 };
/** Enough items that concurrent requests rarely use the same one. */
const MANY_ITEMS = 2000;
/** Enough documents that reading them in turn never hits the result cache. */
const UNCACHED_ITEMS = 16_000;
/** For aged or large documents. Used in turn, these are enough that concurrent requests use different ones. */
const SOME_ITEMS = 64;
/** The number of edits that a document remembers. */
const HISTORY_EDITS = 1000;
/** Large items are slow to create, so there is only one per connection. */
const FEW_ITEMS = 32;
/** Overload and timeouts are counted. Any other error ends the run. */
const OVERLOAD_STATUSES = [429, 503, 504];

const range = (length) => Array.from({ length }, (_, number) => number);
const element = (number) => `member-${String(number).padStart(10, "0")}`;
const elements = (count) => range(count).map(element);
const CART = Object.fromEntries(range(10).map((number) => [`product-${number}`, 1]));
const CART_JSON = JSON.stringify(CART);
const LARGE_JSON = JSON.stringify(elements(10_000));
/** Returns up to 500 characters that depend on `seed`, and that do not compress well. */
const text = (seed, length) =>
  createHash("shake256", { outputLength: 250 }).update(`${seed}`).digest("hex").slice(0, length);
/** Returns a function from an `id` to a document of 50 bytes per field, in which one field has that value. */
function documentOf(fieldCount) {
  const fields = JSON.stringify(Object.fromEntries(elements(fieldCount - 1).map((name) => [name, text(name, 28)])));
  return (id) => `${fields.slice(0, -1)},"visits":${id}}`;
}
const [profile, catalog] = [documentOf(40), documentOf(1000)];
const FIELDS = range(1000).map((number) => [element(number), number]);

/**
 * A request to kinfold, and the closest Redis command if there is one.
 * @typedef {{method: string, body?: string, redis?: unknown[], hasContext?: boolean, isRouted?: boolean}} Request
 * The Redis command omits its key. `hasContext` sends the context of the item's last write. `isRouted` sends the
 * request to the item's first primary, as the client libraries do.
 */
const get = (redis) => ({ method: "GET", redis });
const put = (body, redis) => ({ method: "PUT", body, redis });
const operate = (operation, redis) => ({ method: "POST", body: JSON.stringify(operation), redis });
const overwrite = (body) => ({ ...put(body), hasContext: true });
const routed = ({ method, body }) => ({ method, body, isRouted: true });
const PUT_CART = put(CART_JSON, ["SET", CART_JSON]);
const INCREMENT = operate({ add: 1 }, ["INCR"]);

/**
 * A group of items, each created by the `setup` requests. If `count` is infinite, every request uses a new key.
 * @typedef {{table: string, prefix: string, count: number, setup: Request[]}} Items
 */
const items = (table, prefix, count, ...setup) => ({ table, prefix, count, setup });
const sets = (size) =>
  items("sets", `s${size}-`, FEW_ITEMS, operate({ add_all: elements(size) }, ["SADD", ...elements(size)]));
const NEW_ITEMS = items("raw", "new", Infinity);
const COUNTERS = items("counts", "k", MANY_ITEMS, INCREMENT);
const HOT_COUNTER = items("counts", "hot", 1, INCREMENT);
const SIBLINGS = ["x", "y", "z"].map((product) => put(JSON.stringify({ ...CART, [product]: 1 })));
const profiles = (table) => items(table, "p", UNCACHED_ITEMS, overwrite(profile(0)));
const DOCUMENTS = profiles("documents");
const catalogs = (table, prefix) => items(table, prefix, SOME_ITEMS, put(catalog(0)));
/** Returns documents whose history is full of the patches that `edit` returns. */
const aged = (prefix, document, edit) =>
  items("documents", prefix, SOME_ITEMS, put(document), ...range(HISTORY_EDITS).map((number) => operate(edit(number))));
const AGED_BY_FIELDS = aged("f", profile(0), (number) => ({ [element(number % 39)]: text(number, 28) }));
const AGED_BY_NOTES = aged("n", documentOf(30)(0), (number) => ({ note: text(number, 500) }));
const visit = (id) => operate({ visits: id });
const LARGE_SETS = sets(10_000);
const MAPS = items("maps", "k", FEW_ITEMS, operate({ set: Object.fromEntries(FIELDS) }, ["HSET", ...FIELDS.flat()]));

// Adding an existing element keeps a set's size constant, and is still a write in kinfold. Redis would skip the write
// and its fsync, so it gets a new element, and its sets grow. The cost of SADD does not depend on the size.
const addToSet = (id) => operate({ add: element(5) }, ["SADD", element(10_000 + id)]);

/**
 * Each workload has a name, its items, and a function from a unique number to a request. The first workload of a group
 * is the baseline of the others.
 * @type {[string, Items, (id: number) => Request][][]}
 */
const GROUPS = [
  [
    ["plain put", NEW_ITEMS, () => PUT_CART],
    ["plain overwrite", items("raw", "o", MANY_ITEMS, overwrite(CART_JSON)), () => overwrite(CART_JSON)],
    ["lww overwrite without a context", items("lww", "k", MANY_ITEMS, PUT_CART), () => put(CART_JSON)],
    ["counter add", COUNTERS, () => INCREMENT],
    ["counter add at the first primary", COUNTERS, () => routed(INCREMENT)],
    ["or-cart add", items("carts", "k", MANY_ITEMS), () => operate({ add: "apple" }, ["HINCRBY", "apple", 1])],
    ["hot counter add", HOT_COUNTER, () => INCREMENT],
    ["hot counter add at the first primary", HOT_COUNTER, () => routed(INCREMENT)],
    ["hot strict counter add", items("stock", "hot", 1), () => operate({ add: 1 })],
    ["hot lww overwrite", items("lww", "hot", 1), (id) => put(`"${id}"`, ["SET", id])],
    ["add to a set of 10", sets(10), () => operate({ add: element(5) })],
    ["add to a set of 1,000", sets(1000), addToSet],
    ["set a field in a map of 1,000", MAPS, (id) => operate({ set: { [element(5)]: id } }, ["HSET", element(5), id])],
  ],
  [
    ["plain get", items("raw", "k", MANY_ITEMS, PUT_CART), () => get(["GET"])],
    ["get that merges three carts", items("baskets", "k", MANY_ITEMS, ...SIBLINGS), () => get()],
    ["counter get", COUNTERS, () => get(["GET"])],
    ["hot counter get", HOT_COUNTER, () => get()],
    ["get a set of 10,000", LARGE_SETS, () => get(["SMEMBERS"])],
  ],
  [
    ["lww overwrite of 2 kB", profiles("lww"), (id) => overwrite(profile(id))],
    ["json put of 2 kB", DOCUMENTS, (id) => overwrite(profile(id))],
    ["json patch of 2 kB", items("documents", "q", MANY_ITEMS, put(profile(0))), visit],
    ["json patch of 2 kB after 1,000 small edits", AGED_BY_FIELDS, visit],
    ["json patch of 2 kB after 1,000 notes", AGED_BY_NOTES, visit],
    ["json patch of 50 kB", catalogs("documents", "c"), visit],
  ],
  [
    ["plain get of 2 kB", profiles("raw"), () => get()],
    ["uncached json get of 2 kB", DOCUMENTS, () => get()],
    ["json get of 2 kB after 1,000 small edits", AGED_BY_FIELDS, () => get()],
  ],
  [
    ["lww get of 50 kB", catalogs("lww", "r"), () => get()],
    ["json get of 50 kB", catalogs("documents", "r"), () => get()],
  ],
  [
    ["plain put of 200 kB", NEW_ITEMS, () => put(LARGE_JSON)],
    // This runs after the reads of the same sets, which it grows in Redis.
    ["add to a set of 10,000", LARGE_SETS, addToSet],
  ],
];

let lastId = 0;

async function startKinfoldSystem(program, isEarlier = false) {
  const { nodes, urls } = await startDefaultNodes(program, {
    config: CONFIG + (isEarlier ? "" : DOCUMENTS_CONFIG),
  });
  const [nextUrl, contexts, primaries] = [roundRobin(urls), new Map(), new Map()];
  const findPrimary = async (item) => {
    const ring = JSON.parse(await send("GET", `${urls[0]}/v1/cluster/ring/${item}`));
    return primaries.set(item, `http://${ring.preference_list[0].address}`).get(item);
  };
  const execute = async (table, key, { method, body, hasContext, isRouted }, query = "") => {
    const item = `${table}/${key}`;
    const node = isRouted ? (primaries.get(item) ?? (await findPrimary(item))) : nextUrl();
    const url = `${node}/v1/tables/${table}/items/${key}${method === "POST" ? "/operations" : ""}${query}`;
    if (method === "GET") return send(method, url);
    const headers = { "content-type": "application/json", "idempotency-key": ++lastId, prefer: "return=minimal" };
    if (!hasContext) return send(method, url, body, headers);
    if (contexts.get(item)) headers["kinfold-context"] = contexts.get(item);
    return send(method, url, body, headers, (head) => contexts.set(item, /kinfold-context: (\S+)/.exec(head)?.[1]));
  };
  const supports = ({ table }) => !isEarlier || table !== "documents";
  return { suffix: isEarlier ? ", earlier" : "", members: nodes, isRedis: false, supports, execute, created: new Set() };
}

async function startRedisSystem(program) {
  const { name, members, read, write } = await startRedis(program);
  const execute = (table, key, { method, redis: [command, ...args] }) =>
    (method === "GET" ? read : write)([command, `${table}:${key}`, ...args]);
  const supports = (_, request) => request.redis;
  return { suffix: `, ${name}`, members, isRedis: true, supports, execute, created: new Set() };
}

async function startPostgresSystem(program) {
  const { name, members, execute } = await startPostgres(program);
  return {
    suffix: `, ${name}`,
    members,
    isRedis: false,
    supports: ({ table }) => table === "documents",
    execute: (_, key, { method, body }) => execute(method, key, body),
    created: new Set(),
  };
}

/** Creates the items, unless an earlier workload has. */
async function create(system, items) {
  const { table, prefix, count, setup } = items;
  if (setup.length === 0 || system.created.has(items)) return;
  system.created.add(items);
  const pending = range(count).values();
  const work = async () => {
    for (const number of pending) {
      for (const request of setup) await system.execute(table, prefix + number, request, "?w=all&timeout_ms=60000");
    }
  };
  await Promise.all(range(count > FEW_ITEMS ? 32 : 2).map(work));
}

/** @returns {import("./measure.mjs").Workload} */
function workloadOf(system, name, { table, prefix, count }, nextRequest) {
  // Two concurrent writes with one context would conflict, so such workloads use the items in turn.
  const isInTurn = nextRequest(0).hasContext || [UNCACHED_ITEMS, SOME_ITEMS].includes(count);
  let turn = 0;
  const request = () => {
    const id = ++lastId;
    const key = prefix + (count === Infinity ? id : isInTurn ? turn++ % count : Math.floor(Math.random() * count));
    return system.execute(table, key, nextRequest(id)).catch((error) => {
      if (OVERLOAD_STATUSES.includes(error.status)) return FAILED;
      throw error;
    });
  };
  // Without further traffic, Redis can take up to a second to confirm the last writes of a round.
  const stallsWhenLoadEnds = system.isRedis && nextRequest(0).method !== "GET";
  return { name: name + system.suffix, members: system.members, request, stallsWhenLoadEnds };
}

/** Returns a table row of medians. Ratios are medians of the ratios within each round. */
function row(samples, baseline) {
  const value = (metric) => median(samples.map((it) => it[metric]));
  const ratio = (metric) => median(samples.map((it, round) => it[metric] / baseline[round][metric]));
  return {
    "CPU time, µs": Math.round(value("us")),
    "relative CPU time": Number(ratio("us").toPrecision(3)),
    "requests/s": Math.round(value("perSecond")),
    "relative throughput": Number(ratio("perSecond").toPrecision(3)),
    "disk writes, kB": Number((value("bytes") / 1000).toFixed(1)),
    "p99, ms": Number(value("p99Ms").toFixed(1)),
    failed: samples.reduce((sum, it) => sum + it.failed, 0),
  };
}

/**
 * Prints one table per baseline.
 * @param {string} program The kinfold binary.
 * @param {string[]} filters If not empty, selects the workloads whose names contain one of these, and their baselines.
 */
export async function compareMerges(program, filters, isShort) {
  const isSelected = ([name]) => filters.length === 0 || filters.some((text) => name.includes(text));
  const groups = GROUPS.filter((group) => group.some(isSelected));
  if (groups.length === 0) throw new Error(`no workload name contains ${filters.join(" or ")}`);
  const [redisProgram, postgresProgram] = [findRedis(), findProgram("postgres")];
  const systems = [await startKinfoldSystem(program)];
  if (process.env.EARLIER) systems.push(await startKinfoldSystem(process.env.EARLIER, true));
  if (redisProgram) systems.push(await startRedisSystem(redisProgram));
  if (postgresProgram) systems.push(await startPostgresSystem(postgresProgram));

  for (const [baseline, ...others] of groups) {
    const workloads = [];
    for (const [name, items, nextRequest] of [baseline, ...others.filter(isSelected)]) {
      for (const system of systems.filter((it) => it.supports(items, nextRequest(0)))) {
        await create(system, items);
        workloads.push(workloadOf(system, name, items, nextRequest));
      }
    }
    const samples = await measureRounds(workloads, { settle: drain, ...(isShort && SHORT_RUN) });
    console.table(Object.fromEntries(workloads.map(({ name }, index) => [name, row(samples[index], samples[0])])));
  }
}
