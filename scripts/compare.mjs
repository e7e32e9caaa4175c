#!/usr/bin/env node
// Compares the CPU time, disk writes and throughput of requests. Needs Linux, for /proc, and Node.js 26.
//
//   cargo build --release --features jemalloc
//   scripts/compare.mjs writes target/release/kinfold
//   scripts/compare.mjs etcd target/release/kinfold "$(command -v etcd)"
//   scripts/compare.mjs dynamodb target/release/kinfold "dynalite --host 127.0.0.1 --port" "moto_server --port"
//   scripts/compare.mjs strict target/release/kinfold
//   scripts/compare.mjs schema target/release/kinfold
//   scripts/compare.mjs streams target/release/kinfold
//   scripts/compare.mjs idle-streams target/release/kinfold
//   scripts/compare.mjs merges target/release/kinfold --short counter
//   scripts/compare.mjs typescript target/release/kinfold
//
// The binaries default to target/release/kinfold and the etcd on the PATH. An emulator is a command that takes its
// port last. Values have about 900 bytes. `writes` includes etcd and Redis if they are on the PATH. `writes` and
// `schema` spread requests over all nodes. The others send each item request to the leader of its (first) item.
//
// `merges` spreads requests over all nodes, has its own values, and includes `redis-server` (7.2 or later) and
// `postgres` if they are on the PATH. It takes about 20 minutes, or five with `--short`. Other arguments select the
// workloads whose names contain them.
// `typescript` builds a module, for which it needs npm.
//
// Environment: AT_ONCE (concurrent requests, 32), ROUNDS (after one warm-up round, 5), ROUND_MS (per round, 4000),
// LONG_RUN_MINUTES (the last phase of `writes`, 15; 0 skips it), TMPDIR (for the data; must be on a disk),
// STREAMS (for `idle-streams`, 500), EARLIER (for `merges`, the binary of an earlier release to measure too).

import { basename } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { eventually, freeAddresses, start } from "../tests/common/processes.mjs";
import { DUMMY_CREDENTIALS, TABLE, item, requestId, signedSender } from "./compare/dynamodb.mjs";
import { prepared, send, sender } from "./compare/http.mjs";
import { VALUE, compare } from "./compare/measure.mjs";
import { compareMerges } from "./compare/merges.mjs";
import { compareIdleStreams, compareStreams } from "./compare/streams.mjs";
import { startEtcd, startKinfold } from "./compare/systems.mjs";
import { compareTypeScript } from "./compare/typescript.mjs";
import { compareWrites } from "./compare/writes.mjs";

/**
 * Compares puts and linearizable gets with etcd: three members each, on the same disk, with an fsync per write.
 * kinfold gets one connection per concurrent request; etcd gets gRPC streams on one connection, as from its clients.
 */
async function compareEtcd(kinfoldProgram, etcdProgram) {
  const [own, other] = [await startKinfold(kinfoldProgram), await startEtcd(etcdProgram)];
  const urls = await own.leaders("strict");
  for (const [verb, value] of [["put", VALUE], ["get"]]) {
    const request = (key) => send(verb.toUpperCase(), `${urls.get(key)}/v1/tables/strict/items/${key}`, value);
    await compare([
      { name: `${verb}, kinfold`, members: own.members, request },
      { name: `${verb}, ${other.name}`, members: other.members, request: other[verb] },
    ]);
  }
}

/** Creates the table, and returns the PutItem and GetItem workloads. */
async function dynamoWorkloads(name, members, urlOf, credentials = DUMMY_CREDENTIALS) {
  const put = (key) => signedSender(urlOf(key), credentials, "PutItem", { Item: item(key) });
  const get = (key) =>
    signedSender(urlOf(key), credentials, "GetItem", { Key: { pk: { S: key } }, ConsistentRead: true });
  await eventually(`${name} to start`, signedSender(urlOf("k0"), credentials, "CreateTable", TABLE));
  await eventually("the table", put("k0"));
  return [
    { name: `PutItem, ${name}`, members, request: prepared(put, requestId("amz-sdk-invocation-id")) },
    { name: `GetItem, ${name}`, members, request: prepared(get) },
  ];
}

/**
 * Compares the DynamoDB API with the native API, with authentication off and on, then `kinfold dynamodb` with other
 * in-memory emulators. Items have ten attributes. Writes carry a request id, as they do from clients and SDKs.
 */
async function compareDynamoDb(program, emulators) {
  for (const withAuth of [false, true]) {
    const { members, key, headers, leaders, first } = await startKinfold(program, withAuth);
    const strict = await leaders("strict");
    let urls = new Map();
    const name = withAuth ? "auth on" : "auth off";
    const urlOf = (it) => urls.get(it) ?? first;
    const workloads = await dynamoWorkloads(name, members, urlOf, key ?? DUMMY_CREDENTIALS);
    urls = await leaders("items");
    const path = (it) => `${strict.get(it)}/v1/tables/strict/items/${it}`;
    const put = (it) => sender("PUT", path(it), JSON.stringify(item(it)), { ...headers, "kinfold-attempt": "1" });
    const get = (it) => sender("GET", path(it), null, headers);
    await compare([{ name: "PUT", members, request: prepared(put, requestId("idempotency-key")) }, workloads[0]]);
    await compare([{ name: "GET", members, request: prepared(get) }, workloads[1]]);
    for (const member of members) await member.kill();
  }

  const emulatorWorkloads = [];
  for (const [command, ...flags] of [[program, "dynamodb", "--port"], ...emulators.map((it) => it.split(" "))]) {
    const [address] = await freeAddresses(1);
    const members = [start(command, [...flags, address.split(":")[1]])];
    emulatorWorkloads.push(await dynamoWorkloads(basename(command), members, () => `http://${address}`));
  }
  for (const index of [0, 1]) await compare(emulatorWorkloads.map((workloads) => workloads[index]));
}

/**
 * Compares transactions and secondary indexes with plain puts and range queries. Every put to the indexed table
 * changes its index entry, while another client measures the index lag.
 */
async function compareStrict(program) {
  const { members, first, api, leaders } = await startKinfold(program);
  await api("PUT", "tables/indexed", '{"consistency":"strict","indexes":{"by":"/by"}}');
  await api("PUT", "tables/sorted", '{"consistency":"strict","sort_keys":true,"indexes":{"by":"/by"}}');
  const urls = { strict: await leaders("strict"), indexed: await leaders("indexed") };
  const JSON_TYPE = { "content-type": "application/json" };
  const text = "v".repeat(870);
  let count = 0;
  const write = (url, path, by) => send("PUT", `${url}/v1/tables/${path}`, JSON.stringify({ by, text }), JSON_TYPE);
  const put = (table) => (key) => write(urls[table].get(key), `${table}/items/${key}`, count++);
  const transact = (key) => {
    const requests = [key, `${key}+`].map((it) => ({ put: { table: "strict", partition_key: it, value: { text } } }));
    return send("POST", `${urls.strict.get(key)}/v1/transaction`, JSON.stringify({ requests }), JSON_TYPE);
  };

  const lagsMs = [];
  let lagProbe = null;
  async function measureLag() {
    const by = `watched${count++}`;
    await write(first, "indexed/items/watched", by);
    const startMs = performance.now();
    while ((await api("GET", `tables/indexed/indexes/by/%22${by}%22?keys_only=true`)).items.length === 0) {
      await sleep(20);
    }
    lagsMs.push(performance.now() - startMs);
    lagProbe = null;
  }
  const putWithLagProbe = (key) => {
    lagProbe ??= measureLag();
    return put("indexed")(key);
  };

  await compare([
    { name: "put", members, request: put("strict") },
    { name: "transaction of two puts", members, request: transact },
    { name: "put with one index", members, request: putWithLagProbe },
  ]);
  await lagProbe;
  console.log(`maximum index lag: ${Math.max(...lagsMs).toFixed(0)} ms in ${lagsMs.length} samples`);

  for (let number = 0; number < 100; number++) await write(first, `sorted/items/one/${number}`, "one");
  const page = (path) => () => send("GET", `${first}/v1/tables/sorted/${path}?keys_only=true&limit=100`);
  await sleep(1000);
  await compare([
    { name: "range query of 100 keys", members, request: page("items/one") },
    { name: "index query of 100 keys", members, request: page("indexes/by/%22one%22") },
  ]);
}

/** Compares puts with and without a JSON Schema that checks the ten fields of each value. */
async function compareSchema(program) {
  const { members, urls, api } = await startKinfold(program);
  const fields = Array.from({ length: 10 }, (_, number) => `field${number}`);
  const body = JSON.stringify(Object.fromEntries(fields.map((field) => [field, "v".repeat(78)])));
  const properties = Object.fromEntries(fields.map((field) => [field, { type: "string", maxLength: 100 }]));
  const schema = { type: "object", required: fields, properties };
  let count = 0;
  for (const consistency of ["eventual", "strict"]) {
    const workloads = [];
    for (const [suffix, settings] of Object.entries({ plain: {}, schema: { json_schema: schema } })) {
      const name = `${consistency}-${suffix}`;
      await api("PUT", `tables/${name}`, JSON.stringify({ consistency, ...settings }));
      const url = () => `${urls[count % urls.length]}/v1/tables/${name}/items/k${count++}`;
      const request = () => send("PUT", url(), body, { "content-type": "application/json" });
      await eventually(name, () => Promise.all(urls.map(request)));
      workloads.push({ name, members, request });
    }
    await compare(workloads);
  }
}

const { values: flags, positionals } = parseArgs({ options: { short: { type: "boolean" } }, allowPositionals: true });
const [comparison, binary = "target/release/kinfold", ...others] = positionals;
if (comparison === "writes") {
  await compareWrites(binary);
} else if (comparison === "etcd") {
  await compareEtcd(binary, others[0] ?? "etcd");
} else if (comparison === "dynamodb") {
  await compareDynamoDb(binary, others);
} else if (comparison === "strict") {
  await compareStrict(binary);
} else if (comparison === "schema") {
  await compareSchema(binary);
} else if (comparison === "streams") {
  await compareStreams(binary);
} else if (comparison === "idle-streams") {
  await compareIdleStreams(binary);
} else if (comparison === "merges") {
  await compareMerges(binary, others, flags.short);
} else if (comparison === "typescript") {
  await compareTypeScript(binary);
} else {
  console.error(
    "usage: compare.mjs writes|strict|schema|streams|idle-streams|typescript [KINFOLD]",
    "| merges [--short] [KINFOLD [TEXT...]]",
    "| etcd [KINFOLD [ETCD]] | dynamodb [KINFOLD [EMULATOR...]]",
  );
  process.exit(2);
}
process.exit(0);
